# Interpolation, YAML scalars, anchors and environment files.
x-labels: &labels {shared: "yes", replaced: anchor}
services:
  interpolation:
    image: app
    environment:
      - HASH=${NEVER_SET:-$2y$05$abc/def}
      - APR=${NEVER_SET-$apr1$TAG$$x}
      - ESCAPED=$$2y$$05$${TAG}
      - PASSWORD_COPY=${PASSWORD}
      - BARE=$TAG/$NEVER_SET/x
      - SOFT=${BLANK:-a=b:c}
      - HARD=${BLANK-default}
      - REQUIRED=${TAG:?required}
      - TEMPLATE={{.Task.Slot}}
      - A=first
      - A=last
      - A1=sorts before A
      - TAG
      - NEVER_SET
      - CARGO_MANIFEST_DIR=
    labels: [flag, "com.docker.stack.namespace=other", "rule=Host(`${TAG}`)"]
  scalars:
    image: app
    environment: &scalars
      version: 1.10
      quoted: "1.10"
      variable: ${TAG}
      whole: 2.0
      large: 1234567.5
      small: 0.00001
      exponent: 1e3
      huge: 123456789012345678901234
      octal: 022
      not_octal: 089
      hex: 0x1F
      separated: 1_000
      signed: +5
      negative: -0.50
      time: 12:30
      address: 10.0.0.1
      date: 2024-01-31
      word: yes
      empty: ""
      NEVER_SET:
    labels: {<<: *labels, replaced: own, number: 1.50, nothing: }
    deploy: {labels: *scalars}
  files:
    image: app
    env_file: app.env
    environment: {REPLACED: service}

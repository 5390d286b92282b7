include: [parts/compose.yaml]
services:
  main:
    extends: {file: parts/base.yaml, service: base}
    build:
      context: .
      target: chosen
      args: [FROM_DOTENV]
      secrets: [token]
    env_file: [main.env, {path: absent.env, required: false}]
    environment:
      FROM_DOTENV:
      UNSET:
      DEFAULT: ${UNSET:-${FROM_DOTENV}-default}
      DOLLAR: $$literal
      BRACES: "{{.Node.ID}} {{ user }}"
      OVERRIDDEN: first
      PROJECT: ${COMPOSE_PROJECT_NAME}
      VERSION: ${VERSION}
    secrets: [token]
    configs: [{source: inline, target: /app/inline}]
  enabled:
    image: busybox
    extends: {file: parts/base.yaml, service: base}
    profiles: [extra]
    user: "1000:2000"
  disabled:
    image: busybox
    profiles: [debug]
secrets:
  token: {environment: FROM_DOTENV}
configs:
  inline: {content: "version ${VERSION}\n"}

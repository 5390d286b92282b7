# Images, commands and process settings.
version: "3.13"
services:
  untagged: {image: app}
  hub: {image: "docker.io/library/app:1"}
  index: {image: index.docker.io/team/app}
  library: {image: library/app}
  nested: {image: docker.io/library/team/app}
  registry: {image: "registry.example:5000/app"}
  digest: {image: "app@sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"}
  process:
    image: app:${TAG}
    entrypoint: /bin/sh -c
    command: |
      run "a\nb" 'c\d' e\ f "" x#y # comment
      --next \
      --last="q\"r"
    user: "1000:1000"
    working_dir: /srv/
    hostname: "{{.Node.Hostname}}"
    init: false
    tty: ${FLAG}
    stdin_open: true
    read_only: true
    isolation: default
    stop_signal: SIGINT
    stop_grace_period: 1m30.5s
    cap_add: [net_raw, CAP_CHOWN, NET_ADMIN]
    cap_drop: [MKNOD, chown]
    ulimits: {nproc: 100, core: 0, nofile: {soft: 10, hard: "${COUNT}0"}, memlock: -1}
    sysctls: [net.core.somaxconn=1024]
    dns: 10.0.0.2
    dns_search: [b.example, a.example]
    extra_hosts: ["z:10.0.0.1", "a=10.0.0.2", "six:[::1]", "gateway:host-gateway"]
    healthcheck: {test: exit 0, interval: 5s, timeout: 500ms, retries: 3, start_period: 1m, start_interval: 1s}
    logging: {driver: json-file, options: {max-size: 10m, max-file: 3, tag: }}
  lists:
    image: app
    entrypoint: [
      "sh",
    "-c",
    ]
    command: []
    cap_add: [ALL, CHOWN]
    cap_drop: [all]
    dns: []
    sysctls: {net.core.somaxconn: 1024}
    extra_hosts: {z: 10.0.0.1, a: 10.0.0.2, a1: 10.0.0.3}
    healthcheck: {disable: true}
    logging: {}
  empty: {image: app, entrypoint: "", healthcheck: {}, environment: [], labels: {}, volumes: [], ports: []}
  ignored:
    image: app
    build: .
    container_name: name
    cgroup_parent: parent
    cgroupns_mode: host
    depends_on: [ignored, missing]
    devices: ["/dev/null:/dev/extra"]
    domainname: example
    expose: [80]
    external_links: [other]
    ipc: host
    links: [process]
    mac_address: "02:00:00:00:00:01"
    network_mode: service:process
    pid: host
    privileged: true
    security_opt: ["apparmor:custom"]
    userns_mode: host

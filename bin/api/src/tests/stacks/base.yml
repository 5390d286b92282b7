# Merged with override.yml.
services:
  web:
    image: app:1
    command: serve --debug
    environment: {A: base, B: base}
    labels: [a=base]
    dns: [10.0.0.2]
    ports: ["8080:80", "9090:90"]
    volumes: ["/z:/z", "data:/data"]
    secrets: [key]
    networks: {default: {aliases: [old]}}
    logging: {driver: json-file, options: {max-size: 1m}}
    ulimits: {nofile: 10}
    deploy: {replicas: 3, placement: {constraints: [node.role == manager]}, resources: {limits: {memory: 64M}}}
  untouched: {image: app, volumes: ["/z:/z", "/a:/a"]}
volumes: {data: {driver_opts: {type: tmpfs}}}
secrets: {key: {file: data.txt}}

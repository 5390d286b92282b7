services:
  web:
    image: app:2
    command: [serve]
    environment: [B=override]
    labels: {b: override}
    dns: [10.0.0.1]
    ports: ["8080:81", "7070:70"]
    volumes: ["/other:/z:ro", "/a:/a"]
    secrets: [{source: key, target: renamed}]
    networks: {default: {aliases: [new]}}
    logging: {driver: local}
    ulimits: {nofile: {soft: 1, hard: 2}}
    deploy: {replicas: 0, placement: {constraints: [node.labels.a == b]}, resources: {limits: {cpus: "1"}}}
  added: {image: app}
volumes: {data: {labels: [a=b]}}
secrets: {key: {external: true, name: shared}}

services:
  db:
    image: postgres-ha
    init: true
    hostname: "db{{.Task.Slot}}"
    configs:
      - {source: patroni, target: /patroni.yml}
    secrets: [password]
    volumes: ["data:/data"]
    networks: [db]
    stop_grace_period: 1m
    deploy:
      replicas: 3
      placement:
        max_replicas_per_node: 1

  proxy:
    image: postgres-ha
    command: haproxy -W -db -f /haproxy.cfg
    configs:
      - {source: haproxy, target: /haproxy.cfg}
    ports: ["5432:5432"]
    networks: [db]
    deploy:
      mode: global

networks:
  db:
    labels:
      # The containers in this network reach the Consul API as `consul`, and need no token.
      shoal.consul-host: consul
      shoal.grants: service:pg:write,key:service/pg/*:write

volumes:
  # Each member has its own volume, which keeps it on one node.
  data:
    name: "pg-data-{{.Task.Slot}}"

configs:
  patroni: {file: patroni.yml}
  haproxy: {file: haproxy.cfg}

secrets:
  password:
    name: pg-password
    external: true

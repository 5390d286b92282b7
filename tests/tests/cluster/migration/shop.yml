version: "3.8"
services:
  db:
    image: busybox:latest
    # Takes a second to stop, and records any other instance that it finds on its volume.
    command:
      - sh
      - -c
      - >-
        trap 'sleep 1; rmdir /data/lock; exit' TERM;
        mkdir /data/lock || touch /data/overlap;
        cat /run/secrets/password /settings > /data/inputs;
        httpd -h /data; sleep 1d & wait
    ports: ["8080:80"]
    networks: [default, public]
    volumes: ["data:/data"]
    secrets: [password]
    configs: [settings]
    deploy:
      placement: {constraints: [node.labels.disk==ssd]}
networks: {public: {external: true}}
volumes: {data: {}}
secrets: {password: {file: ./password}}
configs: {settings: {file: ./settings}}

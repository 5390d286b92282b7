# The previous release must be able to deploy this file.
services:
  web:
    image: busybox:latest
    init: true
    command: [httpd, -f, -p, "8000", -h, /etc]
    ports: ["8080:8000"]
    healthcheck:
      test: [CMD, wget, -O-, "http://127.0.0.1:8000/hostname"]
      interval: 2s
    deploy:
      replicas: 3
      labels:
        shoal.route: lab:8000/http
  db:
    image: postgres:lab
    stop_signal: SIGINT
    ports: ["5432:5432"]
    volumes: [data:/var/lib/postgresql/data]
    deploy:
      labels:
        shoal.volume.backup: daily
        shoal.volume.replicas: "1"
        shoal.volume.replicas.interval: 10s
        shoal.volume.pause: 10s
volumes:
  data:

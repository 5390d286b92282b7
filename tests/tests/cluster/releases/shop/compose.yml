# An application with PostgreSQL and Alembic. The containers use this machine's Python.
x-service: &service
  image: busybox:latest
  init: true
  stop_grace_period: 1s
  environment: [VERSION]
  deploy: {update_config: {order: start-first, monitor: 100ms}}

services:
  db:
    image: postgres:lab
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck:
      test: grep -q ready /var/lib/postgresql/data/postmaster.pid
      interval: 500ms
      start_period: 5m
      start_interval: 500ms
    deploy: {update_config: {monitor: 100ms}, placement: {constraints: [node.role==worker]}}
  web:
    <<: *service
    command: sh -c 'echo $VERSION >/tmp/index.html; exec httpd -f -h /tmp'
    ports: ["8080:80"]
    depends_on: {db: {condition: service_healthy}}
    pre_start:
      - command: /usr/bin/python3 -m alembic --config /app/alembic.ini upgrade version$VERSION
    volumes: [".:/app:ro", "/usr:/usr:ro", "/lib:/lib:ro", "/lib64:/lib64:ro"]
  worker:
    <<: *service
    command: sleep 1d

volumes:
  data:

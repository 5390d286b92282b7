# A site with a slow and a failing path, a variable for its build, and data.
name: app
services:
  web:
    build:
      context: .
      args: [THEME]
    init: true
    environment:
      GREETING: ${GREETING}
      PASSWORD: ${PASSWORD}
    deploy:
      replicas: ${REPLICAS:-1}
  db:
    image: busybox
    init: true
    command: httpd -f -p 5432 -h /data
    volumes: [data:/data]
volumes:
  data:

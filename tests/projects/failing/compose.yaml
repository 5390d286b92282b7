# Two services that share a volume and an image. Variables introduce the mistakes.
name: app
x-app: &app
  build: .
  init: true
  volumes: ["${VOLUME:-uploads}:/uploads"]
services:
  web:
    <<: *app
    command: httpd -f -p 80 -h ${ROOT:-/www}
    ports: ["8080:${PORT:-80}"]
    deploy:
      replicas: 2
      labels: {shoal.route: "lab:80/http"}
  worker:
    <<: *app
    command: sh -c '${WORK:-exec sleep 1d}'
    restart: unless-stopped
volumes:
  uploads:
  other:

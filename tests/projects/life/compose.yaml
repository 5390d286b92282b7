# An application that keeps its files next to its code, and its rows in a volume.
name: app
x-box: &box {image: busybox, init: true, command: sleep 1d}
services:
  app:
    <<: *box
    volumes: ["./site:/site", "./settings.ini:/settings.ini", "rows:/rows"]
  web:
    <<: *box
    volumes: ["./site:/site:ro", "./site/public:/public:ro"]
volumes:
  rows:

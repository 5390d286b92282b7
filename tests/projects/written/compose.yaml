# One service writes to paths of the project, and another serves what it has written.
name: app
x-box: &box {image: busybox, init: true}
services:
  app:
    <<: *box
    command: sleep 1d
    volumes: ["./site:/site", "./app.ini:/app.ini"]
    pre_start: [{command: test ! -e /site/broken}]
  web:
    <<: *box
    command: httpd -f -h /site
    volumes: ["./site:/site:ro"]
    ports: ["8080:80"]

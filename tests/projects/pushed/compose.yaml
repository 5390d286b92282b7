# Needs no build. Only `web` depends on the file `version`.
services:
  web:
    image: busybox
    command: httpd -f -h /www
    init: true
    volumes: ["./version:/www/index.html:ro"]
    healthcheck: {test: "wget -qO- http://127.0.0.1/", interval: 1s, start_period: 1m}
  worker:
    image: busybox
    command: sleep 1d
    init: true

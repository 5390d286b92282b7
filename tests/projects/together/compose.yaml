x-box: &box
  image: busybox
  init: true
  command: sleep 1d
services:
  vpn:
    <<: *box
    environment: {VERSION: first}
    ports: ["8080:80"]
  before:
    <<: *box
    command: httpd -f -h /site
    network_mode: service:vpn
    volumes: ["site:/site"]
  db:
    <<: *box
    volumes: ["db:/data"]
volumes:
  site:
  db:

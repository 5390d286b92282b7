x-server: &server
  image: busybox
  init: true
  command: sh -c 'echo $$NAME $$VERSION >/www/index.html; exec httpd -f -h /www'
services:
  proxy:
    <<: *server
    environment: {NAME: proxy, PEERS: proxy api fixed-name db store}
    healthcheck: {test: "wget -qO- http://proxy/", interval: 1s, retries: 30}
    networks: [front]
  api:
    <<: *server
    container_name: fixed-name
    environment: {NAME: api, PEERS: proxy db store linked db-host}
    links: ["db:linked"]
    networks: [front, back]
  db:
    <<: *server
    hostname: db-host
    environment: {NAME: db, PEERS: proxy api fixed-name, VERSION: "${VERSION}"}
    networks:
      back: {aliases: [store]}
networks:
  front: {driver: bridge}
  back:

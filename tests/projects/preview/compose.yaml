# Has fixed names that a preview must not share with production, and each kind of volume.
services:
  web:
    image: busybox
    init: true
    command: sh -c 'echo ${SHOAL_PREVIEW:-production} >>/data/index.html; exec httpd -f -h /data'
    volumes: ["data:/data", "/anonymous", "./compose.yaml:/compose.yaml:ro"]
    secrets: [key]
    x-shoal: {route: ["app.localhost:80"]}
    # Only production is constrained. Previews must avoid the manager by themselves.
    deploy: {placement: {constraints: ["node.role != ${SHOAL_PREVIEW:-manager}"]}}
volumes:
  data: {name: app_data}
networks:
  default: {name: app_default}
secrets:
  key: {name: app_key, environment: KEY}

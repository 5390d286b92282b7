# A database that initializes until the file /data/go exists, and other slow services. The engine
# never runs the checks with an interval of an hour, so only the node's early checks can pass them.
name: app
x-box: &box {image: busybox, init: true}
services:
  db:
    <<: *box
    command: sh -c 'echo start >>/data/starts; until test -e /data/go; do sleep 0.2; done; exec httpd -f -h /etc'
    volumes: [data:/data]
    healthcheck: {test: "test ! -e /broken && wget -qO- http://127.0.0.1/hostname", interval: 500ms, retries: 1}
  web:
    build: .
    init: true
    command: sh -c 'wget -qO- http://db/hostname && exec httpd -f -h /www'
    volumes: [cache:/cache]
    ports: ["8080:80"]
    healthcheck: {test: "wget -qO- http://127.0.0.1/", interval: 1h}
    deploy:
      placement: {constraints: [node.role==worker]}
      restart_policy: {delay: 200ms}
  # Its temporary server passes the check.
  temporary:
    <<: *box
    command: sh -c 'httpd -p 127.0.0.1:80 -h /etc; until test -e /go; do sleep 0.2; done; exec httpd -f -p 81'
    healthcheck: {test: "wget -qO- http://127.0.0.1/hostname", interval: 1h}
  worker:
    <<: *box
    command: sleep 1d
    healthcheck: {test: [CMD, "true"], interval: 1h}
  unchecked:
    <<: *box
    command: sh -c 'until test -e /go; do sleep 0.2; done; exec httpd -f -h /etc'
    ports: ["5000:80"]
volumes:
  cache:
  data:

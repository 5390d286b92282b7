services:
  web:
    image: busybox:latest
    command:
      - sh
      - -c
      - cd /data; cp /run/secrets/page index.html; head -c 1000000 /dev/zero >large; exec httpd -f
    init: true
    ports: ["8080:80"]
    secrets: [page]
    volumes: ["data:/data"]
    deploy:
      placement: {constraints: [node.hostname==g1]}
      resources:
        limits: {memory: 64M, cpus: "0.5", pids: 50}
  client:
    image: busybox:latest
    # Holds 20 MiB of memory that the kernel cannot reclaim.
    command: ["sh", "-c", "head -c 20971520 /dev/zero >/dev/shm/ballast; exec sleep 1d"]
    init: true
    deploy:
      placement: {constraints: [node.hostname==g1]}
  far:
    image: busybox:latest
    command: ["sh", "-c", "echo served by g2 >/tmp/index.html; exec httpd -f -h /tmp"]
    init: true
    deploy:
      labels: {shoal.route: "far.test:80/http"}
      placement: {constraints: [node.hostname==g2]}
secrets:
  page:
    file: page.txt
volumes:
  data:

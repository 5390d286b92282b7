services:
  web:
    image: busybox:latest
    command: ["sh", "-c", "cp /run/secrets/page /data/index.html; exec httpd -f -h /data"]
    init: true
    ports: ["8080:80"]
    secrets: [page]
    volumes: ["data:/data"]
    deploy:
      resources:
        limits: {memory: 64M, cpus: "0.5", pids: 50}
  client:
    image: busybox:latest
    # Holds 20 MiB of memory that the kernel cannot reclaim.
    command: ["sh", "-c", "head -c 20971520 /dev/zero >/dev/shm/ballast; exec sleep 1d"]
    init: true
secrets:
  page:
    file: page.txt
volumes:
  data:

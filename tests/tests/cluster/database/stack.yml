version: "3.8"
services:
  db:
    image: postgres:lab
    environment: {REVISION: "${REVISION}"}
    # The official image sets this, but `docker import` on Engine 20.10 cannot.
    stop_signal: SIGINT
    ports: ["5432:5432"]
    volumes: ["data:/var/lib/postgresql/data"]
    deploy:
      restart_policy: {delay: 1s}
      update_config: {monitor: 1s}
      rollback_config: {monitor: 1s}
volumes: {data: {}}

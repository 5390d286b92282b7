services:
  db:
    build:
      context: .
      args: {VERSION: "${VERSION:-1}"}
    ports: ["5432:5432"]
    volumes: ["./data:/var/lib/postgresql/data"]
    healthcheck: {test: pg_isready, interval: 500ms, start_period: 2m}

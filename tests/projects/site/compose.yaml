# Serves one version number from its image, and another from project files.
services:
  web:
    build:
      context: .
      args: {MEGABYTES: "${MEGABYTES:-1}"}
    init: true
    ports: ["8080:80"]
    volumes: ["./static:/www/static:ro"]
    healthcheck: {test: "wget -qO- http://127.0.0.1/", interval: 500ms, start_period: 1m}

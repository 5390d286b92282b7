x-postgres: &postgres
  build: .
  volumes:
    - data:/data
    - repository:/repository

services:
  db:
    <<: *postgres
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD:?set DB_PASSWORD in .env}
    healthcheck:
      test: [CMD, psql, --command, SELECT]
      interval: 3s
      # A recovery replays up to a day of the log.
      start_period: 1h
    stop_grace_period: 5m
    restart: unless-stopped

  backup:
    <<: *postgres
    command: pgbackrest backup --type full
    deploy:
      mode: replicated-job
      labels:
        shoal.schedule: "30 2 * * *"
        shoal.schedule.overlap: forbid

volumes:
  data:
  repository:

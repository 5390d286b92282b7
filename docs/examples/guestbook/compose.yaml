x-app: &app
  build: .
  init: true
  environment:
    DATABASE_URL: postgresql://postgres:${DB_PASSWORD:?set DB_PASSWORD in .env}@db/postgres

services:
  web:
    <<: *app
    ports:
      - "8000:8000"
    volumes:
      - ./templates:/app/templates:ro
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:8000/health')"]
      interval: 3s
      start_period: 30s
    depends_on:
      migrate: {condition: service_completed_successfully}
    restart: unless-stopped

  worker:
    <<: *app
    command: python worker.py
    depends_on:
      migrate: {condition: service_completed_successfully}
    restart: unless-stopped

  migrate:
    <<: *app
    command: python migrate.py
    depends_on:
      db: {condition: service_healthy}

  db:
    image: postgres:17
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    volumes:
      - ./data:/var/lib/postgresql/data
    healthcheck:
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, postgres]
      interval: 3s
      start_period: 1m
    restart: unless-stopped

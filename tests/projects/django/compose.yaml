x-app: &app
  build: .
  restart: unless-stopped

services:
  db:
    image: postgres:lab
    restart: unless-stopped
    volumes: ["postgres:/var/lib/postgresql/data"]
    healthcheck:
      test: grep -q ready /var/lib/postgresql/data/postmaster.pid
      interval: 5s

  migrate:
    <<: *app
    restart: "no"
    command: python manage.py migrate
    depends_on:
      db: {condition: service_healthy}

  web:
    <<: *app
    command: python -m gunicorn --bind 0.0.0.0:8000 notes.wsgi
    ports: ["8080:8000"]
    volumes: ["media:/srv/media"]
    healthcheck:
      test: wget -q -O /dev/null http://127.0.0.1:8000/admin/login/
    depends_on:
      migrate: {condition: service_completed_successfully}

volumes:
  postgres:
  media:

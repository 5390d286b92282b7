# Gets variables from .env, from another untracked file and from a secret's file.
name: app
services:
  web:
    image: busybox
    init: true
    command: [sh, -c, 'test "$$KEY" != invalid && exec sleep 1d']
    env_file: web.env
    environment:
      URL: db://app:${PASSWORD}@db
    secrets: [token]
  db:
    image: busybox
    init: true
    command: sleep 1d
    volumes: [data:/data]
volumes:
  data:
secrets:
  token: {file: token.txt}

# Backs up one volume on a schedule. See README.md.
services:
  restic:
    image: ${IMAGE:-restic/restic}
    entrypoint: [sh, -ec]
    command:
      - |
        [ -e /repository/config ] || restic init
        restic backup --host "$$VOLUME" /data
        restic forget --host "$$VOLUME" --keep-daily 7 --keep-weekly 4 --keep-monthly 12 --prune
    environment:
      # Snapshots are grouped by host name, and each task has another one.
      VOLUME: ${VOLUME:?the name of the volume}
      RESTIC_REPOSITORY: /repository
      RESTIC_PASSWORD_FILE: /run/secrets/restic-password
      RESTIC_CACHE_DIR: /tmp/restic
    secrets: [restic-password]
    volumes:
      - data:/data:ro
      - ${REPOSITORY:?a directory that every node has mounted}:/repository
    deploy:
      mode: replicated-job
      restart_policy: {condition: on-failure, delay: 1m, max_attempts: 3}
      labels:
        shoal.schedule: ${SCHEDULE:-30 2 * * *}
        shoal.schedule.overlap: forbid

volumes:
  data:
    external: true
    name: ${VOLUME}

secrets:
  restic-password:
    external: true

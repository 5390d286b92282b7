# A release with five consecutive stages. A file named STAGE.VERSION in $DIR holds a stage.
x-service: &service
  image: ${IMAGE:-busybox:latest}
  command: sleep 1d
  init: true
  stop_grace_period: 1s
  environment: [VERSION]
  volumes: ["$DIR:/holds:ro"]
  deploy:
    update_config: {monitor: 100ms, failure_action: rollback}
    rollback_config: {monitor: 100ms}
x-check: &check {interval: 500ms, start_period: 5m, start_interval: 500ms}

services:
  cache:
    <<: *service
    healthcheck: {<<: *check, test: test ! -e /holds/cache.$VERSION}
  migrate:
    <<: *service
    command: sh -c 'echo ran migrate $VERSION; while [ -e /holds/migrate.$VERSION ]; do sleep 0.2; done'
    depends_on: {cache: {condition: service_healthy}}
    deploy: {}
  web:
    <<: *service
    configs: [version]
    pre_start:
      - command: sh -c 'echo ran step $VERSION; while [ -e /holds/step.$VERSION ]; do sleep 0.2; done'
    healthcheck: {<<: *check, test: test ! -e /holds/web.$VERSION}
    depends_on: {migrate: {condition: service_completed_successfully}}
  worker:
    <<: *service
    command: ${WORKER:-sleep 1d}
    healthcheck: {<<: *check, test: test ! -e /holds/worker.$VERSION}
    depends_on: {web: {condition: service_healthy}}

configs:
  version: {environment: VERSION}

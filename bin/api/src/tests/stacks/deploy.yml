# Modes, policies, placement and resources.
services:
  replicated:
    image: app
    restart: "no"
    deploy:
      mode: replicated
      replicas: ${COUNT}
      endpoint_mode: vip
      # No node has these resources, so only a deadline lets Shoal accept the service.
      labels: {com.docker.stack.image: other, shoal.progress-deadline: 10m}
      update_config: {parallelism: 2, delay: 10s, monitor: 1m, failure_action: rollback, max_failure_ratio: 0.3, order: start-first}
      rollback_config: {order: stop-first}
      restart_policy: {condition: on-failure, delay: 1s, max_attempts: 3, window: 2m}
      placement:
        constraints: ["node.role == manager", node.labels.Zone!=a]
        preferences: [{spread: node.labels.zone}]
        max_replicas_per_node: 2
      resources:
        limits: {cpus: "0.29", memory: 1.5G, pids: 100}
        reservations:
          cpus: "0.1"
          memory: 20MB
          generic_resources:
            - discrete_resource_spec: {kind: ssd, value: 1}
            - discrete_resource_spec: {kind: gpu, value: 2}
  empty:
    image: app
    deploy: {update_config: {}, restart_policy: {}, placement: {}, resources: {limits: {}, reservations: {}}}
  zero: {image: app, deploy: {replicas: 0, update_config: {parallelism: 0, monitor: 0s}, restart_policy: {delay: 0s, window: 0s}}}
  global: {image: app, restart: always, deploy: {mode: global}}
  job: {image: app, restart: "on-failure:3", deploy: {mode: replicated-job, replicas: 3}}
  single-job: {image: app, restart: on-failure, deploy: {mode: replicated-job}}
  global-job: {image: app, restart: unless-stopped, deploy: {mode: global-job}}

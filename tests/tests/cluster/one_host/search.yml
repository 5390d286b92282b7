x-server: &server
  image: busybox:latest
  command: httpd -f -h /www
  stop_signal: SIGKILL
  networks: [back]
  labels:
    shoal.failure.delay: 1s

services:
  search:
    <<: *server
    environment: ["constraint:node!=h4", "reschedule:on-node-failure"]
  front:
    <<: *server
    environment: ["constraint:node==h4", "reschedule:on-node-failure"]
  helper:
    <<: *server
    environment: ["affinity:container==*front*"]
    depends_on: [front]

networks:
  back:
    driver: overlay
    ipam:
      config: [{subnet: 10.88.0.0/24}]

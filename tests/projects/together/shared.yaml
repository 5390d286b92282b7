services:
  dns:
    image: busybox
    init: true
    command: sleep 1d
    environment: {VERSION: first}
    networks:
      lan: {ipv4_address: 172.29.0.2}
networks:
  lan:
    name: lan
    ipam: {config: [{subnet: 172.29.0.0/24}]}

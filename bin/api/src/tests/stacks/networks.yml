# Networks and published ports.
services:
  default:
    image: app
    ports:
      - 9000:90
      - "8080:80/UDP"
      - "8080:80"
      - 70
      - "8100-8101:100-101"
      - "8200-8201:200"
      - "0.0.0.0:8300:300"
      - {target: 443, published: 8443, protocol: tcp, mode: host}
  dynamic: {image: app, ports: [{target: 444, mode: host}, "50-51"]}
  list: {image: app, networks: [zone, default, outside, back]}
  map:
    image: app
    networks:
      zone: {aliases: [z, a], ipv4_address: 10.9.0.5}
      back:
    deploy: {endpoint_mode: dnsrr}
  host: {image: app, networks: [host]}
networks:
  zone: {driver: overlay, attachable: true, labels: [a=b], ipam: {driver: default, config: [{subnet: 10.9.0.0/24}]}}
  back: {name: custom, internal: true, driver_opts: {encrypted: ""}}
  outside: {external: true, name: shared}
  host: {external: true}
  unused:

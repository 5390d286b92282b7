# Mounts, secrets and configs.
services:
  short:
    image: app
    volumes:
      - /srv/data/:/absolute
      - /srv/../etc//app:/unclean:ro
      - ./a/../b/:/relative:rw,z
      - ../up:/up:ro,rslave
      - ~/home/:/home:cached
      - .:/here:old
      - data:/data:nocopy
      - nfs:/nfs:ro
      - named:/named
      - outside:/outside
      - legacy:/legacy
      - options:/options
      - /anonymous
  long:
    image: app
    volumes:
      - {type: bind, source: ./c, target: /c, read_only: true, consistency: cached}
      - {type: bind, source: /d, target: /d, bind: {propagation: rshared}}
      - {type: bind, source: /e, target: /e, bind: {}}
      - {type: volume, source: data, target: /data, volume: {nocopy: true, subpath: part}}
      - {type: volume, target: /anonymous}
      - {type: tmpfs, target: /tmp, tmpfs: {size: 1000000}}
      - {type: tmpfs, target: /run, tmpfs: {}}
      - {type: tmpfs, target: /var}
  files:
    image: app
    secrets:
      - zeta
      - {source: alias, target: other, uid: "1", gid: "2", mode: 0400}
      - {source: alpha, mode: 288}
    configs:
      - {source: template, target: /etc/app.conf, mode: 0o640}
      - {source: shared, mode: 0444}
volumes:
  data:
  nfs: {driver: local, driver_opts: {type: nfs, o: "addr=10.0.0.1", vers: 4.0}, labels: [a=b]}
  named: {name: "data-{{.Task.Slot}}"}
  outside: {external: true}
  legacy: {external: {name: old}}
  options: {driver_opts: {}}
secrets:
  zeta: {file: ./data.txt, labels: {a: b}}
  alpha: {file: data.txt, name: zzz}
  alias: {external: true, name: shared}
  unused: {external: true}
configs:
  template: {file: data.txt, template_driver: golang}
  shared: {external: true}

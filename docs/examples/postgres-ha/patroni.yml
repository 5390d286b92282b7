# The name of the service in the catalog. The keys are stored below service/pg/.
scope: pg

consul:
  host: consul:8500
  register_service: true
  service_check_interval: 2s

restapi:
  listen: 0.0.0.0:8008

postgresql:
  listen: 0.0.0.0:5432
  data_dir: /data/postgres
  pgpass: /data/pgpass
  parameters:
    unix_socket_directories: /data
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator}

# These settings apply only when the database is created. Change them with `patronictl edit-config`.
bootstrap:
  initdb: [data-checksums, {encoding: UTF8}]
  dcs:
    # The primary's lock expires this many seconds after its last renewal.
    ttl: 20
    loop_wait: 2
    retry_timeout: 6
    # A commit is acknowledged only after a second member has stored it, and only that member can
    # become the next primary.
    synchronous_mode: true
    synchronous_mode_strict: true
    postgresql:
      use_pg_rewind: true
      parameters:
        # pg_rewind needs the log since the last common checkpoint.
        wal_keep_size: 256MB
      pg_hba:
        - local all postgres peer
        - host all all all scram-sha-256
        - host replication replicator all scram-sha-256

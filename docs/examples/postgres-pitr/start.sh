set -eu
PATH=$PATH:$(echo /usr/lib/postgresql/*/bin)
export PGDATA=/data/postgres

if [ ! -d "$PGDATA" ]; then
  # An interrupted initialization must not leave something that looks like a database.
  rm -rf "$PGDATA.new"
  echo "$POSTGRES_PASSWORD" >/tmp/password
  initdb --pgdata "$PGDATA.new" --encoding UTF8 --auth-local peer \
    --auth-host scram-sha-256 --pwfile /tmp/password
  echo 'host all all all scram-sha-256' >>"$PGDATA.new/pg_hba.conf"
  mv "$PGDATA.new" "$PGDATA"
fi

# Without hot_standby, the health check passes only when a recovery has finished.
exec postgres -c 'listen_addresses=*' -c unix_socket_directories=/data -c hot_standby=off \
  -c archive_mode=on -c archive_timeout=60 -c 'archive_command=pgbackrest archive-push %p'

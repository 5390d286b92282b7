# Starts Patroni with the settings that differ between the members, or that are secret.
set -eu
address=$(hostname -i)
password=$(cat /run/secrets/password)

export PATRONI_NAME="$(hostname)"
export PATRONI_RESTAPI_CONNECT_ADDRESS="$address:8008"
export PATRONI_POSTGRESQL_CONNECT_ADDRESS="$address:5432"
export PATRONI_POSTGRESQL_BIN_DIR="$(echo /usr/lib/postgresql/*/bin)"
export PATRONI_SUPERUSER_PASSWORD="$password"
export PATRONI_REPLICATION_PASSWORD="$password"
exec patroni /patroni.yml

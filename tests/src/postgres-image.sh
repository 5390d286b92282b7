# Writes image.tar for `docker import`. The argument is a directory such as /usr/lib/postgresql/15.
set -euo pipefail
home=$1
programs=("$home"/bin/{postgres,initdb} "$home"/lib/{plpgsql,dict_snowball}.so)
mapfile -t libraries < <(ldd "${programs[@]}" | grep -o '/[^ ]* (' | cut -d' ' -f1 | sort -u)

mkdir -p root/{bin,etc,usr/share/zoneinfo,var/lib/postgresql/data}
cp --parents --dereference --recursive "${programs[@]}" "${libraries[@]}" \
  "/usr/share/postgresql/${home##*/}" root
cp /bin/busybox root/bin/sh
echo 'postgres:x:999:999::/var/lib/postgresql:/bin/sh' >root/etc/passwd
cat >root/start <<SCRIPT
#!/bin/sh
set -e
export PGDATA=/var/lib/postgresql/data
if [ ! -s \$PGDATA/PG_VERSION ]; then
  $home/bin/initdb --auth trust --no-locale --no-sync
  echo 'host all all all trust' >>\$PGDATA/pg_hba.conf
fi
exec $home/bin/postgres -c 'listen_addresses=*' -c unix_socket_directories= -c jit=off
SCRIPT
chmod -R a+rX root
chmod 755 root/start
chown 999:999 root/var/lib/postgresql/data
tar --numeric-owner -C root -cf image.tar .

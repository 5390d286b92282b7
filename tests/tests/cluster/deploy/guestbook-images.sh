# Creates substitutes for the guestbook's base images from this machine's Debian packages.
set -euo pipefail

list_libraries() { grep -o '/[^ ]* (' | cut -d' ' -f1 | sort -u; }

# The lab's PostgreSQL has neither clients nor a Unix socket.
versions=(/usr/lib/postgresql/*)
clients=("${versions[-1]}"/bin/{psql,pg_dump})
mapfile -t libraries < <(ldd "${clients[@]}" | list_libraries)

mkdir -p database/root/bin
cp "${clients[@]}" database/root/bin
cp --parents --dereference "${libraries[@]}" database/root
cat "$(realpath docs)/../tests/projects/database/Dockerfile" - >database/Dockerfile <<'EOF'
COPY root /
ENV PGHOST=127.0.0.1
EOF
docker buildx build --quiet --tag postgres:17 database

python=$(realpath /usr/bin/python3)
modules=("/usr/lib/${python##*/}" /usr/lib/python3/dist-packages/psycopg2)
mapfile -t libraries < <(find "${modules[@]}" -name '*.so' -exec ldd "$python" {} + | list_libraries)

mkdir -p root/{bin,etc}
cp /bin/busybox root/bin/sh
ln -s "$python" root/bin/python
printf '#!/bin/sh\n' >root/bin/pip
chmod 755 root/bin/pip
echo 'nobody:x:65534:65534::/:/bin/sh' >root/etc/passwd
tar -cf python.tar -C root .
tar -rhf python.tar --exclude 'config-*' "$python" "${modules[@]}" "${libraries[@]}"
docker import python.tar python:3.13-slim

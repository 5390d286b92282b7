# shellcheck shell=bash
# Builds app:base and postgres:17 from this machine's Debian packages and from postgres:lab, and
# writes them to images.tar. The argument is the repository.
set -euo pipefail
repository=$1

python=$(realpath /usr/bin/python3)
modules=("/usr/lib/${python##*/}" /usr/lib/python3/dist-packages/psycopg2)
mapfile -t libraries < <(find "${modules[@]}" -name '*.so' -exec ldd "$python" {} + |
  grep -o '/[^ ]* (' | cut -d' ' -f1 | sort -u)

mkdir -p base/root/bin database
ln -s "$python" base/root/bin/python
tar -chf - --exclude={'config-*',test,lib2to3,pydoc_data,distutils,unittest,asyncio,ensurepip} \
  "$python" "${modules[@]}" "${libraries[@]}" 2>/dev/null | tar -C base/root -xf -
cp "$repository/tests/src/operator/app/app.py" base
cat >base/Dockerfile <<'DOCKERFILE'
FROM busybox
COPY root /
COPY app.py /app/
ENV PYTHONPATH=/usr/lib/python3/dist-packages
CMD ["python", "-S", "/app/app.py"]
DOCKERFILE
docker buildx build --quiet --tag app:base base

# A new database must survive a power loss.
cat "$repository/tests/projects/database/Dockerfile" - >database/Dockerfile <<'DOCKERFILE'
RUN sed -i 's/ --no-sync//' /start
DOCKERFILE
docker buildx build --quiet --tag postgres:17 database

docker save --output images.tar app:base postgres:17

# Builds the image django:lab from Debian's packages, and creates Django's own starter project in the
# current directory.
set -euo pipefail

python=$(realpath /usr/bin/python3)
modules=("/usr/lib/${python##*/}" /usr/lib/python3/dist-packages/{django,asgiref,sqlparse,pytz,gunicorn,pkg_resources,psycopg2})
mapfile -t libraries < <(find "${modules[@]}" -name '*.so' -exec ldd "$python" {} + |
  grep -o '/[^ ]* (' | cut -d' ' -f1 | sort -u)

root=$(mktemp -d)
mkdir -p "$root"/{bin,etc,tmp}
cp /bin/busybox "$root/bin/sh"
ln -s "$python" "$root/bin/python"
echo 'root:x:0:0::/:/bin/sh' >"$root/etc/passwd"
tar -cf "$root.tar" -C "$root" .
tar -rhf "$root.tar" --exclude 'config-*' "$python" "${modules[@]}" "${libraries[@]}" \
  /usr/share/zoneinfo/{GMT,UTC,tzdata.zi,zone1970.tab} 2>/dev/null
docker import "$root.tar" django:lab
rm -rf "$root" "$root.tar"

"$python" -m django startproject notes .
cat >>notes/settings.py <<'END'

ALLOWED_HOSTS = ['*']
# The lab's PostgreSQL knows no other time zone.
TIME_ZONE, USE_TZ = 'GMT', False
DATABASES = {'default': {'ENGINE': 'django.db.backends.postgresql', 'HOST': 'db', 'NAME': 'postgres', 'USER': 'postgres'}}
END
git add .
git commit -qm 'start the project'

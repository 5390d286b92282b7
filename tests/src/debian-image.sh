# Writes image.tar for `docker import`: a stand-in for a Debian image in which PostgreSQL, Patroni,
# pgBackRest and HAProxy are already installed. The argument is a directory such as /usr/lib/postgresql/15.
set -euo pipefail
home=$1
mkdir -p root/{etc,tmp,usr/bin,usr/lib,usr/share/zoneinfo}
ln -s usr/bin usr/lib root

# Copies the listed paths. Python uses its compiled files only if the sources keep their times.
copy() {
  sort -u | cut -c2- | tar -C / --create --dereference --files-from - |
    tar -C root --extract --keep-directory-symlink
}

python=$(readlink -f /usr/bin/python3)
packages=$(apt-cache depends --recurse --installed --important patroni python3-consul |
  grep -E '^(patroni|python3-)')
{
  # Alternative dependencies are listed even if they are not installed.
  dpkg --listfiles $packages 2>/dev/null | grep -E '^/usr/lib/python3/dist-packages/[^/]+$' || true
  find "/usr/lib/${python##*/}" -mindepth 1 -maxdepth 1 ! -name test ! -name 'config-*'
  printf '%s\n' /usr/bin/{python3,patroni,patronictl,pgbackrest} /usr/sbin/haproxy "/usr/share/postgresql/${home##*/}" \
    "$home"/bin/{postgres,initdb,psql,pg_{basebackup,controldata,ctl,isready,rewind,waldump}} \
    "$home"/lib/{plpgsql,dict_snowball,libpqwalreceiver}.so
} | copy
# ldd fails for scripts.
{ find root/usr -type f \( -name '*.so' -o -path '*bin/*' \) -exec ldd {} + 2>/dev/null || true; } |
  grep -o '/[^ ]* (' | cut -d' ' -f1 | copy

cp /bin/busybox root/usr/bin
for applet in $(/bin/busybox --list); do
  [ -e "root/usr/bin/$applet" ] || ln -s busybox "root/usr/bin/$applet"
done
ln -s "$home/bin/psql" root/usr/bin
printf '#!/bin/sh\n' >root/usr/bin/apt-get
printf '%s\n' root:x:0:0::/:/bin/sh postgres:x:999:999::/var/lib/postgresql:/bin/sh >root/etc/passwd
chmod -R a+rX root
chmod 755 root/usr/bin/apt-get
chmod 1777 root/tmp
tar --numeric-owner -C root -cf image.tar .

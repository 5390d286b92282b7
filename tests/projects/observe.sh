# Prints what a container observes. Each project lists the host names to try in PEERS.
echo "user $(id -u):$(id -g) in $PWD"
env | grep -v '^HOSTNAME=\|^SHOAL_' | sort

find /app /run/secrets 2>/dev/null | sort | while read -r path; do
  stat -c '%N: %A %u:%g' "$path"
  [ -f "$path" ] && sed "s|^|$path: |" "$path"
  [ -d "$path" ] && touch "$path/.probe" 2>/dev/null && rm "$path/.probe" && echo "$path: writable"
done

for name in $PEERS; do
  echo "$name is $(timeout 5 wget -qO- "http://$name/" 2>/dev/null || echo unreachable)"
done

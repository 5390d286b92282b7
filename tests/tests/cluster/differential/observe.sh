# Prints what a container observes, as lines of a topic and a value. The arguments are the names to
# resolve, and the servers to fetch from as HOST:PORT.
for device in $(ls /sys/class/net); do
  ip -o address show dev "$device" | awk -v mtu="$(cat "/sys/class/net/$device/mtu")" \
    '$4 !~ /^fe80/ { print "Interfaces", $2, $4, "mtu", mtu }'
  echo "Devices $device"
done
{ ip route; ip -6 route | grep -v -e ^fe80 -e ^ff00 -e ^multicast; } | sed 's/^/Routes /'
sed 's/^/ResolvConf /' /etc/resolv.conf
sed 's/^/Hosts /' /etc/hosts
for target; do
  case $target in
    *:*) timeout 2 wget -qO /dev/null "http://$target/" 2>/dev/null && echo "Reaches $target" ;;
    *) timeout 2 nslookup -type=a "$target." 2>/dev/null |
      awk -v name="$target" '/^Name/ { found = 1 } found && /^Address/ { print "Resolves", name, $2 }' ;;
  esac &
done
wait

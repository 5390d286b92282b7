# shellcheck shell=bash
# Runs systemd as PID 1 of nested namespaces, on a temporary overlay of the machine's root
# filesystem, and starts it again after `systemctl reboot`. Inside a PID namespace, reboot(2) only
# ends that namespace.
#
# The script needs a mount namespace of its own on a lab host. The arguments are the host's
# directory, a prefix for cgroups, and an optional Debian package to install first.
#
# If the directory has a file system in disk.img, the overlay and the engine's data are stored there.
# A host that ends while the file power-cut exists stays off until that file is removed.
set -eu
export host=$1 group=$2 package=$3
export root=$host/root disk=$host/disk.img
layers=$host/layers

# Long enough for the other nodes to mark the host as down and to send notifications.
OFFLINE_SECONDS=20
# The kernel reports a reboot as a death by SIGHUP.
REBOOTED=129

mount_disk() {
  mkdir -p "$layers" "$root"
  if [ -e "$disk" ]; then
    mount -o loop "$disk" "$layers"
    [ -d "$layers/engine" ] || cp -a "$host/engine" "$layers/engine"
    mount --bind "$layers/engine" "$host/engine"
  else
    mount -t tmpfs none "$layers"
  fi

  mkdir -p "$layers/upper" "$layers/work"
  mount -t overlay -o "lowerdir=/,upperdir=$layers/upper,workdir=$layers/work" none "$root"
}

# The kernel releases the loop device only after the last mount namespace of the host has gone.
unmount_disk() {
  umount "$root" "$host/engine" "$layers"
  while [ -n "$(losetup --associated "$disk")" ]; do sleep 0.05; done
}

prepare_root() {
  # None of the machine's services may start. Only the units of a shutdown remain.
  chroot "$root" find /etc/systemd/system /lib/systemd/system /lib/systemd/system-generators -mindepth 1 \
    -regextype egrep ! -regex '.*/system/((shutdown|umount|final|reboot).target|systemd-reboot.service)' -delete
  # Indexing the manual pages would take most of the time of an installation.
  rm -f "$root/var/lib/man-db/auto-update"
  # The images of containers tell dpkg not to sync, unlike the hosts that this one stands for.
  chroot "$root" find /etc/dpkg -type f -exec sed -i '/^force-unsafe-io/d' {} +
  rm -f "$root/etc/hostname"
  uname -n >"$root/etc/hostname"
}

# Runs as PID 1.
init() {
  read -r outside _ </proc/self/stat
  mount -t proc proc "$root/proc"
  mount --rbind /dev "$root/dev"
  mount -t sysfs none "$root/sys"
  mount -t cgroup2 none "$root/sys/fs/cgroup"
  mount -t tmpfs -o mode=755 none "$root/run"
  mount --bind "$host" "$root$host"
  [ ! -e "$disk" ] || mount --bind "$host/engine" "$root$host/engine"

  if [ -e "$host/units/docker.service" ]; then
    # A real host has these in /run.
    rm -rf "$host/exec" "$host/docker.pid" "$host"/docker.sock*
    ln -s "$host/docker.sock" "$root/run/docker.sock"
    cp --remove-destination /etc/resolv.conf "$root/etc/resolv.conf"
  else
    touch "$root/run/docker.sock"
    mount --bind "$host/docker.sock" "$root/run/docker.sock"
  fi
  [ -z "$package" ] || chroot "$root" dpkg --install "$package"

  # With the default of ten seconds, slow restarts on a busy machine would never reach the limit.
  mkdir -p "$root/run/systemd/system.conf.d"
  printf '[Manager]\nDefaultStartLimitIntervalSec=1h\n' >"$root/run/systemd/system.conf.d/lab.conf"

  # After a chroot, entering the mount namespace of a container would find the wrong root.
  cd "$root"
  pivot_root . mnt
  umount --lazy /mnt
  echo "$outside" >"$host/systemd.pid"
  exec env --ignore-environment container=lab PATH="$PATH" SYSTEMD_UNIT_PATH="$host/units:" \
    systemd --system --log-target=console --show-status=no
}

# Replaces the calling shell. Each boot gets an empty cgroup.
boot() {
  local top=$host/cgroup
  local cgroup=$top$group-$BASHPID
  mkdir -p "$top"
  mount -t cgroup2 none "$top"
  mkdir -p "$cgroup"
  echo "$BASHPID" >"$cgroup/cgroup.procs"
  umount "$top"

  exec unshare --mount --uts --pid --cgroup --fork --kill-child --propagation private \
    bash -euc "$(declare -f init); init"
}

# The network namespace outlives systemd, so this discards what a kernel would forget. The host then
# drops all packets.
reset_network() {
  nft 'flush ruleset; table inet offline { chain input { type filter hook prerouting priority 0; policy drop; }; }'
  for link in $(ip -brief link | grep -o '^[^ @]*' | grep -vx 'lo\|eth0'); do
    # Deleting one end of a veth pair also deletes the other.
    ip link delete "$link" 2>/dev/null || true
  done
  for family in -4 -6; do
    for table in $(ip "$family" rule | grep -oP 'lookup \K\d+'); do
      ip "$family" rule delete table "$table"
      ip "$family" route flush table "$table" || true
    done
  done
}

await_power() {
  unmount_disk
  touch "$host/off"
  while [ -e "$host/power-cut" ]; do sleep 0.05; done

  mount_disk
  rm "$host/off"
}

mount_disk
prepare_root
while :; do
  status=0
  boot &
  wait $! || status=$?
  rm -f "$host/systemd.pid"
  package=

  if [ -e "$host/power-cut" ]; then
    reset_network
    await_power
  elif [ "$status" = "$REBOOTED" ]; then
    reset_network
    sleep "$OFFLINE_SECONDS"
  else
    exit "$status"
  fi
  nft flush ruleset
done

#!/bin/sh
# Moves the volumes of this host's engine to a new btrfs file system, or enlarges it.
#
# Usage: store.sh plan|apply DATA_ROOT DEVICE BYTES
# An empty argument selects its default. `plan` changes nothing. It prints the steps, or nothing if
# there are none. `apply` deletes no volume, and can be repeated after an interruption.
set -eu
export LC_ALL=C PATH="$PATH:/usr/sbin:/sbin"

mode=$1 root=$2 device=$3 bytes=$4

# Space that stays free in the store, and on the disk that has its image.
RESERVE_BYTES=$((512 * 1024 * 1024))
# The host starts without the store, but the engine does not.
BOOT_OPTIONS=nofail,x-systemd.before=docker.service,x-systemd.required-by=docker.service

say() { printf '%s\n' "$*" >&2 || true; }
fail() { say "shoal: $*"; exit 1; }
size() { numfmt --to=iec-i --suffix=B "$1"; }
free_bytes() { df --block-size=1 --output=avail "$root" | tail -n 1 | tr -d ' '; }

# The engine locks its list of volumes for as long as it runs.
engine_runs() { [ -e "$volumes/metadata.db" ] && ! flock --nonblock "$volumes/metadata.db" true; }

systemd_runs_engine() {
  pid=$(systemctl show --property MainPID --value docker.service 2>/dev/null) &&
    [ -n "$(find "/proc/$pid/fd" -lname "$volumes/metadata.db" 2>/dev/null)" ]
}

find_paths() {
  socket=$(realpath --canonicalize-missing /var/run/docker.sock)
  [ ! -S "$socket.engine" ] || socket=$socket.engine
  # The user's Docker context can be another host.
  [ -n "$root" ] ||
    root=$(timeout 20 docker --host "unix://$socket" info --format '{{.DockerRootDir}}' 2>/dev/null) ||
    true
  root=$(realpath --canonicalize-missing -- "${root:-/var/lib/docker}")
  case $root in
    *[!A-Za-z0-9/._-]*) fail "invalid --data-root \"$root\": expected only letters, digits and /._-" ;;
  esac

  volumes=$root/volumes
  original=$root/volumes.before-store
  image=$root/shoal-store.img
  staging=$root/shoal-store.staging
  # Has the store's source and mount options, from the end of the copy until the store is in use.
  pending=$root/shoal-store.pending

  [ -d "$volumes" ] || [ -e "$pending" ] ||
    fail "invalid --data-root \"$root\": expected the engine's data directory, which contains \"volumes\""
}

require_free() {
  [ "$1" -le $(($(free_bytes) - RESERVE_BYTES)) ] ||
    fail "invalid --size $(size "$bytes"): $root has only $(size "$(free_bytes)") free"
}

check_creation() {
  [ ! -e "$image" ] || fail "the store $image is not mounted: stop the engine, and run \`mount $volumes\`"
  [ ! -e "$original" ] || fail "$original is from an earlier store: mount that store, or rename the directory"
  if [ -L "$volumes" ] || mountpoint --quiet "$volumes"; then
    fail "$volumes is a link or a mount point: move its content to a btrfs file system, and mount that there"
  fi
  if [ -e /etc/fstab ] && [ ! -w /etc/fstab ]; then
    fail "/etc/fstab is read-only: move the content of $volumes to a btrfs file system, and mount that there"
  fi
  if engine_runs && ! systemd_runs_engine; then
    fail "the engine runs without the systemd unit docker.service: stop it, and run this command again"
  fi

  if [ -n "$device" ]; then
    [ -b "$device" ] || fail "invalid --device \"$device\": expected a block device"
    signatures=$(wipefs --no-act "$device")
    [ -z "$signatures" ] ||
      fail "invalid --device \"$device\": expected an empty device, but it has a file system or partitions"
    bytes=$(blockdev --getsize64 "$device")
  else
    # Images, replicas and the copies for backups stay outside the store.
    bytes=${bytes:-$(($(free_bytes) / 2))}
    require_free "$bytes"
  fi

  # A running container can delete files while they are counted.
  used=$(du --summarize --one-file-system --block-size=1 "$volumes" 2>/dev/null | cut -f 1)
  needed=$((used + used / 4 + RESERVE_BYTES))
  [ "$bytes" -ge "$needed" ] ||
    fail "a store of $(size "$bytes") is too small: pass a --size or a --device of at least $(size "$needed")"
}

plan_creation() {
  echo "On $(uname -n), this command will:"
  echo "  - Create a btrfs file system of $(size "$bytes") in ${device:-$image}."
  if engine_runs; then
    echo "  - Stop the engine and all of its containers until the volumes are copied."
  fi
  echo "  - Copy the volumes ($(size "$used")), and keep the originals in $original."
  echo "  - Mount the file system on $volumes, and add it to /etc/fstab."
}

stop_engine() {
  if engine_runs; then
    say "Stopping the engine"
    # A request to the socket would start the engine again.
    if systemctl is-active --quiet docker.socket; then
      stopped=docker.socket
      systemctl stop docker.socket
    fi
    stopped="$stopped docker.service"
    systemctl stop docker.service
  fi

  exec 8>>"$volumes/metadata.db"
  flock --nonblock 8 || fail "the engine still runs: stop it, and run this command again"
}

# With live-restore, containers outlive the engine. Their later writes would not reach the store.
require_unused() {
  identities=$(find "$volumes" -maxdepth 2 -type d -printf '%D:%i\n')
  # The kernel writes a space as \040. Unless that becomes \0040, printf takes a next digit too.
  users=$(grep -sHE '^([^ ]+ ){3}[^ ]*/volumes[ /]' /proc/[0-9]*/mountinfo | sed 's/\\/\\0/g' |
    while read -r file _ _ path target _; do
      mounted=$(stat --format %d:%i "${file%/*}/root$(printf %b "$target")" 2>/dev/null) || continue
      own=$(stat --format %d:%i "$volumes/$(printf %b "${path#*/volumes/}")" 2>/dev/null) || true
      if printf '%s\n' "$identities" "$own" | grep -qx "$mounted"; then
        echo "$path"
      fi
    done | head -n 1)
  [ -z "$users" ] || fail "a container still uses $users: stop it, and run this command again"

  written=$(find /proc/[0-9]*/fd -lname "$volumes/*/_data/*" -perm -u+w -printf '%l\n' 2>/dev/null | head -n 1)
  [ -z "$written" ] || fail "a program still writes to $written: stop it, and run this command again"

  nested=$(findmnt --list --noheadings --output TARGET | awk -v dir="$volumes/" 'index($0, dir) == 1 { print; exit }')
  [ -z "$nested" ] || fail "$nested is a mount point: unmount it, and run this command again"
}

mount_staging() {
  mkdir -p "$staging"
  mount --types btrfs --options "$options" "${device:-$image.new}" "$staging"
}

create_file_system() {
  say "Creating the file system"
  if [ -n "$device" ]; then
    mkfs.btrfs --quiet "$device" >/dev/null
    formatted=$device
    source=UUID=$(blkid --probe --match-tag UUID --output value "$device")
    options=noatime
  else
    # A sparse image on a full disk would fail the writes of every volume, so nothing may trim it.
    (umask 077 && fallocate --length "$bytes" "$image.new")
    mkfs.btrfs --quiet --nodiscard "$image.new" >/dev/null
    source=$image
    options=loop,noatime,nodiscard,X-fstrim.notrim
  fi

  # Detect a kernel without btrfs while the engine still runs. The mount cannot stay: an engine that
  # has bound its directory to itself unmounts everything in it when it stops.
  mount_staging
  umount "$staging"
}

copy_volumes() {
  say "Copying $(size "$used")"
  mount_staging
  # Unless they are named, cp ignores failures to copy extended attributes.
  cp --archive --preserve=xattr --no-target-directory "$volumes" "$staging"
  sync --file-system "$staging"
  umount "$staging"

  echo "$source $options" >"$pending"
  sync "$pending" "$root"
}

# Whether the store has become the only place for new writes.
is_committed() { [ -e "$pending" ] && [ -d "$original" ]; }

add_to_fstab() { grep -qsxF "$1" /etc/fstab || printf '\n%s\n' "$1" >>/etc/fstab; }

# On a host without shared mounts, the engine binds its directory to itself unless that is a mount
# point. This would hide the store.
bind_root() {
  if ! mountpoint --quiet "$root" && [ "$(findmnt --noheadings --output PROPAGATION --target "$root")" = private ]; then
    add_to_fstab "$root $root none rbind,nofail 0 0"
    mount --rbind "$root" "$root"
  fi
}

# Every step can be repeated.
attach() {
  read -r source options <"$pending"
  [ ! -e "$image.new" ] || mv "$image.new" "$image"

  if ! mountpoint --quiet "$volumes"; then
    ! engine_runs || fail "the engine runs without its volumes: stop it, and run this command again"
    # The engine cannot open a directory as its database. Without the store, it therefore fails to
    # start, instead of creating empty volumes.
    [ -d "$volumes/metadata.db" ] || rm -f "$volumes/metadata.db"
    mkdir -p "$volumes/metadata.db"
    bind_root
    mount --types btrfs --options "$options" "$source" "$volumes"
  fi

  add_to_fstab "$source $volumes btrfs $options,$BOOT_OPTIONS 0 0"
  sync /etc/fstab "$root"
  [ ! -d /run/systemd/system ] || systemctl daemon-reload
  formatted=
  rm "$pending"

  say "The volumes are now on btrfs. Once the services work, free the old copy: rm -r $original"
}

discard_attempt() {
  ! mountpoint --quiet "$staging" || umount "$staging"
  [ ! -d "$staging" ] || rmdir "$staging"
  [ -z "$formatted" ] || wipefs --all --quiet "$formatted"
  rm -f "$pending" "$image.new"
}

finish() {
  exec 8>&-
  if is_committed; then
    fail "failed to set up the store: fix the cause, run this command again, and then start the engine"
  fi

  discard_attempt || true
  if [ -n "$stopped" ]; then
    say "Starting the engine"
    # shellcheck disable=SC2086 # A list of units.
    systemctl start $stopped
  fi
}

create() {
  create_file_system
  stop_engine
  require_unused
  copy_volumes

  mv --no-target-directory "$volumes" "$original"
  attach
}

check_growth() {
  loop=$(findmnt --noheadings --output SOURCE --target "$volumes")
  if [ -n "$device" ] || [ "$(losetup --noheadings --output BACK-FILE "$loop" 2>/dev/null)" != "$image" ]; then
    fail "$volumes is already on btrfs: change its size with the btrfs command"
  fi

  present=$(stat --format %s "$image")
  [ "$bytes" -ge "$present" ] ||
    fail "invalid --size $(size "$bytes"): expected at least the present size, $(size "$present")"
  require_free $((bytes - present))
}

grow() {
  fallocate --length "$bytes" "$image"
  losetup --set-capacity "$loop"
  btrfs filesystem resize max "$volumes" >/dev/null
  say "The store now has $(size "$bytes")."
}

[ "$(id -u)" = 0 ] || fail "this command changes the host on which it runs, and needs root: use sudo"
command -v mkfs.btrfs >/dev/null || fail "mkfs.btrfs not found: install the package btrfs-progs"
find_paths

exec 9<"$root"
flock --nonblock 9 || fail "another command is changing the store: wait for it"

if [ "$mode" = apply ]; then
  stopped='' formatted=''
  trap finish EXIT
  trap 'exit 1' INT TERM
  # A lost SSH connection must not leave the engine stopped.
  trap '' HUP PIPE
  is_committed || discard_attempt
fi

if is_committed; then
  if [ "$mode" = apply ]; then attach; else echo "This command will mount the store of an interrupted run."; fi
elif [ "$(stat --file-system --format %T "$volumes")" != btrfs ]; then
  check_creation
  if [ "$mode" = apply ]; then create; else plan_creation; fi
elif [ -n "$device$bytes" ]; then
  check_growth
  if [ "$mode" = apply ]; then grow; else echo "This command will enlarge $image to $(size "$bytes")."; fi
fi

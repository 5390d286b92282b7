# shellcheck shell=sh
# The steps that `shoal cluster` and `shoal node` run on a host, as root. The CLI appends one
# function call and sends the result to the shell's standard input, which keeps the call's arguments
# out of the process list. The first argument of the script is the value of SSH_CONNECTION.
set -eu
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
connection=${1:-}
programs=/usr/lib/shoal
api_timeout=10
reboot_record=/var/lib/shoal-reboot
command_lock=/run/shoal-reboot.lock
command_log=/var/log/shoal-reboot.log

fail() { printf '%s\n' "$1" >&2; exit 1; }
has() { command -v "$1" >/dev/null; }
fact() { printf '%s=%s\n' "$1" "$2"; }
api() { timeout "$api_timeout" "$programs/shoal" --host unix:///run/shoal/shoal.sock "$@"; }
json() { api "$@" --format json 2>/dev/null | tr -d '\n'; }

engine() {
  socket=$(realpath --canonicalize-missing /var/run/docker.sock)
  [ ! -S "$socket.engine" ] || socket=$socket.engine
  timeout 10 docker --host "unix://$socket" info --format "$1" 2>/dev/null || true
}

# Returns once the changes of the preceding call would survive a power loss.
sync_changes() {
  sync --file-system /etc /var/lib
}

# Prints a command's output only if it fails. A lost connection therefore cannot interrupt it.
quietly() {
  output=$("$@" 2>&1) || { printf '%s\n' "$output" | tail -n 8 >&2; return 1; }
}

firewall() {
  if ufw status 2>/dev/null | grep -q '^Status: active'; then
    echo ufw
  elif firewall-cmd --state >/dev/null 2>&1; then
    echo firewalld
  fi
}

# Prints the IPv4 address of an interface. Without one, prints the address that received the SSH
# connection, or else the source address of the default route.
address() {
  server=$(echo "$connection" | cut -d ' ' -f 3)
  case $1/$server in
    / | /127.* | /*:*) ip -4 route get 192.0.2.1 | sed -n 's/.* src \([0-9.]*\).*/\1/p' ;;
    /*) echo "$server" ;;
    *) ip -4 -o address show dev "$1" | sed -n '1s/.* inet \([0-9.]*\).*/\1/p' ;;
  esac
}

# After an interruption, the programs can have the new version although the rest is missing.
is_partly_installed() {
  case $(dpkg-query --show --showformat '${db:Status-Status}' shoal 2>/dev/null) in
    half-* | unpacked | triggers-*) ;;
    *) return 1 ;;
  esac
}

node_facts() {
  is_partly_installed || fact installed "$("$programs/shoal" --version | cut -d ' ' -f 2)"
  fact version "$(json version)"
  fact info "$(json info)"
}

# Changes nothing. The argument is the interface to advertise, and can be empty.
host_facts() {
  fact hostname "$(uname -n)"
  fact machine "$(uname -m)"
  fact glibc "$(getconf GNU_LIBC_VERSION 2>/dev/null | cut -d ' ' -f 2)"
  fact distribution "$(sed -n 's/^ID=//p' /etc/os-release | tr -d '"')"
  fact address "$(address "$1" 2>/dev/null)"
  fact firewall "$(firewall)"
  [ ! -d /run/systemd/system ] || fact systemd yes
  if has apt-get; then fact format deb; elif has dnf; then fact format rpm; fi
  if has docker || has dockerd; then
    fact engine "$(engine '{{.ServerVersion}}')"
    fact swarm "$(engine '{{.Swarm.LocalNodeState}}')"
  fi
  user=${SUDO_USER:-root}
  [ "$user" = root ] || id -nG "$user" | tr ' ' '\n' | grep -qx docker || fact user "$user"
  [ ! -e /var/lib/shoal/node.bin ] || fact identity yes
  [ ! -x "$programs/shoal" ] || node_facts
}

health() {
  node_facts
  fact doctor "$(json doctor --local)"
}

# A system container keeps the kernel's boot ID, but its first process gets a new start time.
boot() {
  kernel=$(cat /proc/sys/kernel/random/boot_id) && init=$(cat /proc/1/stat) &&
    echo "$kernel/$(echo "${init##*) }" | cut -d ' ' -f 20)"
}

digest() { printf %s "$1" | sha256sum | cut -d ' ' -f 1; }
is_command_running() { [ -e "$command_lock" ] && ! flock --nonblock --shared "$command_lock" true; }

# Changes nothing. The argument is the user's command. A record applies to the same one, for a day.
reboot_facts() {
  fact boot "$(boot)"
  if [ -n "$(find "$reboot_record" -mmin -1440 2>/dev/null)" ]; then
    fact recorded_boot "$(sed -n "s/^$(digest "$1") //p" "$reboot_record")"
  fi
  if [ "$(systemctl is-enabled shoal-node.service 2>/dev/null)" = enabled ]; then fact enabled yes; fi
  if is_command_running; then fact command_running yes; fi
  node_facts
}

# Runs the user's command. It writes to a file, so that a lost connection cannot interrupt a package
# manager. The daemons that it starts must not inherit the lock.
run_command() {
  (umask 077 && touch "$command_lock" "$command_log")
  exec 9>"$command_lock"
  flock --wait 1 9 || fail "the command of another reboot is running"

  status=0
  sh -c "$1" >"$command_log" 2>&1 9>&- || status=$?
  [ "$status" = 0 ] || fail "$(tail -c 400 "$command_log") (exit code $status; see $command_log on the host)"
}

# Arguments: the boot to end, and the user's command.
record_reboot() {
  [ "$(boot)" = "$1" ] || fail "the host has rebooted since it was checked"
  if is_command_running; then fail "the command of another reboot is running"; fi

  (umask 077 && echo "$(digest "$2") $1" >"$reboot_record")
}

# Reports a failure as a fact, which distinguishes it from a connection that the shutdown has ended.
reboot_host() {
  output=$(systemctl --no-block reboot 2>&1) || fact reboot_error "systemctl failed: $output"
}

forget_reboot() {
  rm -f "$reboot_record"
}

# On a new host, cloud-init or apt-daily can hold the lock of the lists, for which apt does not wait.
apt_update() {
  for _ in $(seq 60); do
    apt-get update 2>&1 | grep 'Could not get lock' >/dev/null || return 0
    sleep 5
  done
}

# apt refuses to run after dpkg was interrupted. It repairs by itself what this cannot configure.
resume_dpkg() {
  [ -z "$(ls /var/lib/dpkg/updates)" ] || dpkg --force-confdef --force-confold --configure --pending || true
}

apt_install() {
  set -- apt-get install --yes --no-remove -o DPkg::Lock::Timeout=300 \
    -o Dpkg::Options::=--force-confdef -o Dpkg::Options::=--force-confold "$@"
  # A new host's package lists can be outdated. An offline host cannot get recommended packages.
  "$@" || { resume_dpkg; apt_update; "$@"; } || "$@" --no-install-recommends
}

add_package() {
  if has apt-get; then quietly apt_install "$1"; else quietly dnf install --assumeyes "$1"; fi
}

install_docker() {
  # By default, the logs of standalone containers have no size limit.
  mkdir -p /etc/docker
  [ -e /etc/docker/daemon.json ] || ! has apt-get ||
    echo '{"log-driver": "json-file", "log-opts": {"max-size": "10m", "max-file": "3"}}' >/etc/docker/daemon.json
  add_package ca-certificates
  if has apt-get; then add_package docker.io; else add_package moby-engine; fi
  # Debian 13 only recommends the client.
  has docker || add_package docker-cli
  quietly systemctl enable --now docker
}

# Arguments: the uploaded file and its SHA-256 checksum.
install_shoal() {
  printf '%s  %s\n' "$2" "$1" | quietly sha256sum --check
  add_package "$1"
  rm -f "$1"
}

# The argument is an address of this host.
firewalld_zone() {
  interface=$(ip -4 -o address show to "$1" | cut -d ' ' -f 2 | head -n 1)
  firewall-cmd --get-zone-of-interface="$interface" 2>/dev/null || firewall-cmd --get-default-zone
}

# Arguments: the firewall, and the address to advertise.
open_firewall() {
  if [ "$1" = ufw ]; then
    quietly ufw allow 2377/udp
  else
    zone=$(firewalld_zone "$2")
    # A reload would discard the rules that exist only at run time.
    quietly firewall-cmd --zone="$zone" --permanent --add-port=2377/udp
    quietly firewall-cmd --zone="$zone" --add-port=2377/udp
  fi
}

# The argument is the advertised address.
close_firewall() {
  case $(firewall) in
    ufw) quietly ufw delete allow 2377/udp ;;
    firewalld)
      zone=$(firewalld_zone "$1")
      quietly firewall-cmd --zone="$zone" --permanent --remove-port=2377/udp
      quietly firewall-cmd --zone="$zone" --remove-port=2377/udp
      ;;
  esac
}

# Deleting a directory also empties what is mounted in it, such as a share with backups.
check_no_mounts() {
  mounts=$(findmnt --raw --noheadings --output TARGET)
  mounted=$(printf '%s\n' "$mounts" | grep -E -m 1 '^/(var/lib|etc)/shoal/') || return 0
  fail "the files in the mount $mounted would be deleted: unmount it"
}

remove_package() {
  check_no_mounts

  if dpkg --status shoal >/dev/null 2>&1; then
    quietly apt-get purge --yes -o DPkg::Lock::Timeout=300 shoal
  elif rpm --query shoal >/dev/null 2>&1; then
    quietly rpm --erase shoal
    rm -rf /var/lib/shoal /etc/shoal
  elif [ -e "$programs/shoal" ]; then
    echo 'Shoal was not installed from a package' >&2
    return 1
  fi
}

# The argument is the ID of the removed node, which may have left already.
leave_cluster() {
  info=$(json info | tr -d ' ')
  case $info in
    *'"LocalNodeState":"inactive"'*) return ;;
    *"\"$1\""*) ;;
    *'"LocalNodeState":"active"'*) fail "the host has become another node" ;;
    '') [ -e /var/lib/shoal/node.bin ] || return 0 ;;
  esac

  api_timeout=180
  quietly api swarm leave --force
}

# Arguments: the ID and the advertised address of the removed node. This is one call that prints
# nothing before its end, so that it finishes even if the connection is lost. It can be repeated.
uninstall() {
  root=$(engine '{{.DockerRootDir}}')
  replicas=${root:?the engine does not respond}/shoal-replicas

  leave_cluster "$1"
  close_firewall "$2"
  remove_package

  # The replicas of an earlier node on this host can be the last copies of their volumes.
  rm -rf "${replicas:?}/${1:?}"
  [ ! -d "$replicas" ] || rmdir "$replicas" 2>/dev/null || fact kept_replicas "$replicas"
}

grant_access() {
  groupadd --force --system docker
  usermod --append --groups docker "$1"
}

serve_docker_socket() {
  quietly systemctl enable --now shoal-docker-socket.service
}

start_node() {
  quietly systemctl enable --now shoal-node.service
  # After an interrupted upgrade, the daemon can still run the replaced program.
  pid=$(systemctl show --property=MainPID --value shoal-node.service)
  [ "$(readlink "/proc/$pid/exe")" = "$programs/node" ] || systemctl restart shoal-node.service
  api_timeout=30
  if ! api info >/dev/null; then
    journalctl --quiet --lines=1 --output=cat _SYSTEMD_UNIT=shoal-node.service >&2
    return 1
  fi
}

# The argument is the address to advertise. The command's output contains a join token.
create_cluster() {
  api_timeout=90
  api swarm init --advertise-addr "$1" >/dev/null
  node_facts
}

# Arguments: the address to advertise, the join token and the managers' addresses.
join_cluster() {
  api_timeout=90
  advertised=$1
  export SHOAL_JOIN_TOKEN="$2"
  shift 2
  api swarm join --advertise-addr "$advertised" -- "$@" >/dev/null
  node_facts
}

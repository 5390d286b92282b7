#!/usr/bin/env bash
# The steps of tests/guest-test that run in a guest. Usage: checks.sh FUNCTION
set -euo pipefail

die() { echo "$*" >&2; exit 1; }

# Usage: expect PATTERN COMMAND...   The command's exit code is ignored.
expect() {
  local pattern=$1 output
  shift
  output=$("$@" 2>&1) || true
  grep -Eq -- "$pattern" <<<"$output" || { echo "expected /$pattern/ from $*: $output" >&2; return 1; }
}

eventually() {
  local deadline=$((SECONDS + 1200)) output started
  until started=$SECONDS && output=$("$@" 2>&1); do
    [ "$SECONDS" -lt "$deadline" ] || die "timed out: $output"
    # Under emulation, frequent attempts would starve the work that they wait for.
    sleep $((3 + 2 * (SECONDS - started)))
  done
}

container() { docker ps --quiet --no-trunc --filter "label=com.docker.swarm.service.name=$1"; }
cgroup() { echo "/sys/fs/cgroup/system.slice/docker-$(container "$1").scope"; }

# Checks DNS, the virtual IP and the secret's content from another service, and the overlay network.
client_reaches_web() {
  expect 'served by the guest' docker exec "$(container app_client)" wget -qO- -T 10 http://web/ &&
    expect 'served by g2' docker exec "$(container app_client)" wget -qO- -T 10 http://far/
}

# The file needs many packets of the full size.
far_reaches_web() {
  eventually expect '^1000000$' docker exec "$(container app_far)" sh -c 'wget -qO- -T 30 http://web/large | wc -c'
}

prepare() {
  ufw allow 22/tcp >/dev/null
  ufw --force enable
  echo '192.168.77.1 far.test' >>/etc/hosts
  mkdir -p /etc/shoal /etc/systemd/system/shoal-node.service.d
  echo 'metrics = "0.0.0.0:9323"' >/etc/shoal/node.toml
  # Under emulation, the daemon's frequent heartbeats and its CPU weight would starve the engine.
  printf '[Service]\nCPUWeight=50\n' >/etc/systemd/system/shoal-node.service.d/guest.conf
}

platform() {
  . /etc/os-release
  echo "$PRETTY_NAME, kernel $(uname -r), $(systemctl --version | sed -n 1p), $(docker --version), $(ufw --version | sed -n 1p)"
  expect '^cgroup2fs$' stat --file-system --format=%T /sys/fs/cgroup
  expect '^systemd 2$' docker info --format '{{.CgroupDriver}} {{.CgroupVersion}}'
  expect '2377/udp +ALLOW' ufw status
  mkdir -p image/{bin,tmp,etc}
  cp /usr/bin/busybox image/bin
  chroot image /bin/busybox --install -s /bin
  tar --create --directory image . | docker import - busybox:latest >/dev/null
}

deploy_stack() {
  shoal ingress enable
  shoal stack deploy --detach --compose-file stack.yml app
  eventually client_reaches_web
}

has_replica() {
  shoal volume inspect --format json app_data |
    jq --exit-status 'any(.[0].Replicas[]; .Node == "g2" and .PauseSeconds > 0)'
}

# Each round pauses the task through the cgroup's freezer. Under emulation, that can take half of the
# default limit, which `shoal doctor --strict` would report.
replica() {
  shoal service update --detach --constraint-rm node.hostname==g1 --label-add shoal.volume.replicas=1 \
    --label-add shoal.volume.pause=10s app_web
  eventually has_replica
  eventually expect '^0$' cat "$(cgroup app_web)/cgroup.freeze"
}

open_firewall() {
  ufw allow 9323/tcp >/dev/null
  expect 'shoal cluster backup key' shoal doctor
  shoal cluster backup key >/dev/null
  eventually shoal doctor --strict
}

# Checks that the latest sample of a task's memory is within 4 MiB of its cgroup's anonymous and
# shared memory, and that its CPU usage is recorded too.
usage_matches_cgroup() {
  local kernel history
  kernel=$(awk '$1 == "anon" || $1 == "shmem" { sum += $2 } END { print sum }' "$(cgroup app_client)/memory.stat")
  history=$(shoal history --task app_client.1 --since 2m --format json)
  jq --exit-status --argjson kernel "$kernel" \
    '$kernel > 20e6 and (.Metrics.memory[-1].Max - $kernel | fabs) < 4194304 and (.Metrics.cpu | length) > 0' \
    <<<"$history" || { echo "expected about $kernel bytes of memory in: $history"; return 1; }
}

limits_and_usage() {
  local group
  group=$(cgroup app_web)
  expect '^67108864$' cat "$group/memory.max"
  expect '^50000 100000$' cat "$group/cpu.max"
  expect '^50$' cat "$group/pids.max"
  eventually usage_matches_cgroup
}

out_of_memory() {
  shoal service create --detach --name greedy --limit-memory 16M --restart-condition none \
    busybox:latest sh -c 'sleep 3; exec tail /dev/zero' >/dev/null
  eventually expect 'out of memory' shoal service ps --no-trunc greedy
  shoal service rm greedy >/dev/null
}

daemon_restart() {
  local before proxy
  before=$(container app_web)
  proxy=$(pgrep -x shoal-proxy)
  systemctl restart shoal-node
  # A reload replaces the firewall's chains, and the proxy must restore its rules.
  ufw reload >/dev/null
  eventually client_reaches_web
  [ "$(container app_web)" = "$before" ] || die "the restart of the daemon replaced the container"
  [ "$(pgrep -x shoal-proxy)" = "$proxy" ] || die "the restart of the daemon replaced the proxy"
}

daemon_stopped() {
  systemctl stop shoal-node.socket shoal-node
  expect 'systemctl start shoal-node' shoal doctor
  systemctl start shoal-node
  eventually client_reaches_web
  docker exec "$(container app_web)" sh -c 'echo before the reboot >/data/note'
}

after_reboot() {
  expect 'Status: active' ufw status
  eventually client_reaches_web
  expect '^before the reboot$' docker exec "$(container app_client)" wget -qO- -T 10 http://web/note
  expect '^NRestarts=0$' systemctl show shoal-node --property=NRestarts
  eventually shoal doctor --strict
}

# The process runtime creates cgroups itself.
process_runtime() {
  shoal cluster leave --force >/dev/null
  echo 'engine = "process"' >>/etc/shoal/node.toml
  systemctl restart shoal-node
  shoal cluster init --advertise-addr eth1 --dispatcher-heartbeat 10s >/dev/null
  shoal service create --detach --name plain --limit-memory 32M --limit-cpu 0.5 plain sleep 86399 >/dev/null
  eventually pgrep -fx 'sleep 86399'
  # systemd must not remove the task's controllers when it reapplies its own settings.
  systemctl daemon-reload
  systemctl restart shoal-node
  local pid group
  pid=$(pgrep -fx 'sleep 86399')
  group=/sys/fs/cgroup$(cut -d: -f3 "/proc/$pid/cgroup")
  expect '/shoal-node.service/' echo "$group"
  expect '^0$' cat "/proc/$pid/oom_score_adj"
  expect '^33554432$' cat "$group/memory.max"
  expect '^50000 100000$' cat "$group/cpu.max"
}

"$1"

# shellcheck shell=bash
# The commands of the procedures. Each procedure has these functions:
#
#   prepare   Runs once, on new hosts. Every run starts from the disks that it leaves.
#   ready     Succeeds once the hosts have recovered from their boot. The default is `settled`.
#   run       The procedure. It runs again if it fails, and the check does too.
#   check     Succeeds if the procedure has done its work, and nothing is lost. It is retried.
#
# They run in a client's directory, which is restored with the disks. The environment has the lab's
# directory in LAB, the hosts' PIDs in PID1 and PID2, and the destination's arguments in BUCKET.
set -eo pipefail

h1() { shoal --host "unix://$LAB/h1/shoal.sock" "$@"; }
h2() { shoal --host "unix://$LAB/h2/shoal.sock" "$@"; }

# on HOST SCRIPT
on() {
  local pid=PID$1
  nsenter --target "${!pid}" --mount --uts --net --pid -- bash -ec "cd $LAB/h$1; $2"
}

retry() {
  for _ in $(seq 300); do
    if "$@"; then return; fi
    sleep 0.2
  done
  return 1
}

# Clusters

create() {
  h1 cluster init
  echo acknowledged | h1 secret create kept -
}

join() {
  local token
  token=$(h1 cluster join-token --quiet "$1") && h2 cluster join --token "$token" 10.77.0.1:2377
}

# Succeeds if a manager has the secret of `create`, and accepts a change.
works() {
  $1 secret inspect kept >/dev/null && echo | $1 config create "c$RANDOM$RANDOM" -
}

# Succeeds if h1 lists exactly this many nodes, all of which are ready.
has_nodes() {
  local nodes
  nodes=$(h1 node ls | sed '1d; /^warning: /d') && echo "$nodes"
  [ "$(wc -l <<<"$nodes")" = "$1" ] && [ "$(grep -cw ready <<<"$nodes")" = "$1" ]
}

# Succeeds if the host has no cluster, and no keys or state of one.
is_outside() {
  "h$1" info | grep -i 'not.* cluster\|inactive' && on "$1" '! ls node/identity/node.key node/raft/* 2>/dev/null'
}

settled() {
  works h1 && has_nodes "$(h1 node ls --quiet | wc -l)"
}

init::prepare() { :; }
init::ready() { :; }
init::run() { h1 cluster init; }
init::check() { has_nodes 1 && echo | h1 config create "c$RANDOM$RANDOM" -; }

manager-join::prepare() { create; }
manager-join::run() { join manager; }
manager-join::check() { has_nodes 2 && works h2 && h1 node ls | grep -i 'h2.*reachable\|h2.*leader' | grep -vi unreachable; }

worker-join::prepare() { create; }
worker-join::run() { join worker; }
worker-join::check() { has_nodes 2 && works h1; }

manager-leave::prepare() { create; }
manager-leave::run() { h1 cluster leave --force; }
manager-leave::check() { is_outside 1; }

worker-leave::prepare() { create; join worker; }
worker-leave::run() { h2 cluster leave; }
worker-leave::check() { is_outside 2 && works h1; }

promotion::prepare() { create; join worker; }
promotion::run() { h1 node promote h2; }
promotion::check() { manager-join::check; }

demotion::prepare() { create; join manager; }
demotion::run() { h1 node demote h2; }
demotion::check() { has_nodes 2 && works h1 && on 2 '! ls node/raft/log-* 2>/dev/null'; }

forced-cluster::prepare() { create; join manager; }
forced-cluster::ready() { :; }
forced-cluster::run() { h1 cluster init --force-new-cluster; }
forced-cluster::check() { works h1; }

ca-rotation::prepare() { create; join worker; h1 cluster ca >root.pem; }
ca-rotation::run() { h1 cluster ca --rotate; }
ca-rotation::check() { has_nodes 2 && works h1 && h1 cluster ca >new.pem && ! cmp root.pem new.pem; }

# The user has only the keys that a command has printed.
unlock() {
  local key
  for key in $(grep -o 'SWMKEY[^ ]*' printed); do
    h1 cluster unlock <<<"$key" || true
  done
}

is_sealed() { on 1 'grep -q ^SHOALRF1 node/raft/key && grep -q ^SHOALRF1 node/identity/node.key'; }

autolock::prepare() { create; touch printed; }
autolock::run() { unlock; h1 cluster update --autolock >>printed; h1 cluster unlock-key >>printed; }
autolock::check() { unlock; works h1 && is_sealed && grep -q SWMKEY printed; }

unlock-key-rotation::prepare() { autolock::prepare; autolock::run; retry is_sealed; h1 cluster unlock-key --quiet >first; }
unlock-key-rotation::ready() { unlock; settled; }
unlock-key-rotation::run() { unlock; h1 cluster unlock-key --rotate >>printed; }
unlock-key-rotation::check() {
  autolock::check && h1 cluster unlock-key --quiet >current && ! cmp first current && grep -qFf current printed
}

create_configs() {
  for _ in $(seq "$1"); do echo | h1 config create "c$RANDOM$RANDOM" - >>acknowledged; done
}

# The preparation fills most of the interval.
snapshot::prepare() { create; h1 cluster update --snapshot-interval 100; create_configs 70; }
snapshot::run() {
  create_configs 25
  # The daemon writes the snapshot in the background.
  on 1 'for _ in 1 2 3 4 5; do ls node/raft/snapshot* && exit; sleep 1; done; false'
}
snapshot::check() { [ "$(wc -l <acknowledged)" -ge 95 ] && works h1 && h1 config inspect $(<acknowledged) >/dev/null; }

cluster-restore::prepare() {
  create
  h1 cluster backup key >backup.key
  h1 cluster backup create --output cluster.backup
  h1 cluster leave --force
}
cluster-restore::ready() { :; }
cluster-restore::run() { h1 cluster backup restore cluster.backup --key-file backup.key; }
cluster-restore::check() { works h1 && [ "$(h1 node ls | grep -cw ready)" = 1 ]; }

# Volumes

# Creates the service `db` on the node in the first argument, with these flags. SOURCE can replace
# its volume.
create_db() {
  h1 service create --name db --mount "${SOURCE:-source=data},target=/data" --constraint "node.hostname==$1" \
    --stop-signal KILL --restart-delay 0s "${@:2}" busybox sleep 1d
  h1 service update --constraint-rm "node.hostname==$1" db
  write_data
}

SUMS='find . -type f | sort | xargs -r sha256sum'

# Replaces, adds and removes files, and records their sums.
write_data() {
  h1 exec db sh -ec "cd /data; rm -rf dir; mkdir dir; for file in one dir/$RANDOM; do
    head -c 100000 /dev/urandom >\$file; done; sync -f .; $SUMS" >sums.new && mv sums.new sums
}

has_data() {
  h1 exec db sh -c "cd /data && $SUMS" | diff sums -
}

db_is_on() {
  h1 service ps db | grep -i "$1.*running.*running"
}

set_destination() {
  h1 cluster backup key >/dev/null
  # shellcheck disable=SC2086
  h1 cluster backup destination set $BUCKET
}

# Succeeds if the replica on this host has the recorded data.
is_replicated() {
  on "$1" "cd engine/shoal-replicas/*/volumes/data/data && $SUMS" | diff sums -
}

move::prepare() { create; join worker; create_db h1; }
move::ready() { settled && has_data; }
move::run() { h1 volume move data h2; }
move::check() { db_is_on h2 && has_data; }

# The volume is on the worker, because a manager's writes to its log would flush the removal too.
volume-removal::prepare() {
  create
  join worker
  create_db h2
  h1 service rm db
  retry on 2 '[ -z "$(ls engine/containers)" ]'
}
volume-removal::run() { h1 volume rm --yes data; }
volume-removal::check() { on 2 '[ ! -e engine/volumes/data ]' && ! h1 volume ls --quiet | grep -x data; }

# Prints the name under which the cluster knows the data of `db`.
db_volume() { h1 volume ls | awk '$3 == "pinned" { print $1 }'; }

volume-backup::prepare() {
  create
  set_destination
  create_db h1 --label shoal.volume.backup=daily --label shoal.volume.pause=10s
  h1 volume backup "$(db_volume)"
  write_data
}
volume-backup::ready() { move::ready; }
volume-backup::run() { h1 volume backup data; }
volume-backup::check() {
  local name=copy$RANDOM
  has_data && h1 volume restore data --name $name && mkdir $name && h1 volume export $name | tar -C $name -x &&
    (cd $name && bash -c "$SUMS") | diff sums -
}

# The data that the restore replaces must remain in another volume.
volume-restore::prepare() {
  volume-backup::prepare
  h1 volume backup "$(db_volume)"
  cp sums backed-up
  # A scheduled backup can follow at any time, so the newest one may have other data.
  h1 volume backups "$(db_volume)" | sed 1d | sort --key 3,3 | awk 'END { print $1 }' >backup-id
  write_data
  cp sums replaced
}
volume-restore::ready() { move::ready; }
volume-restore::run() { h1 volume restore "$(db_volume)" "$(<backup-id)" --replace --yes; }
volume-restore::check() { cp backed-up sums && has_data && volumes_have <replaced; }

# Succeeds if each of the files in the input is in one of the volumes that the cluster lists.
volumes_have() {
  local listed
  listed=$(h1 volume ls --quiet | xargs) &&
    on 1 "for name in $listed; do (cd engine/volumes/\$name/_data 2>/dev/null || exit 0; $SUMS); done" >all </dev/null &&
    ! grep -vxFf all
}

directory-restore::prepare() {
  on 1 'mkdir disk/files'
  SOURCE=type=bind,source=$LAB/h1/disk/files volume-restore::prepare
}
directory-restore::ready() { move::ready; }
directory-restore::run() { volume-restore::run; }
directory-restore::check() { volume-restore::check; }

path-restore::prepare() { volume-restore::prepare; }
path-restore::ready() { move::ready; }
path-restore::run() { h1 volume restore data "$(<backup-id)" --path dir --replace --yes; }
path-restore::check() {
  { grep /dir/ backed-up; grep /one replaced; } >sums && has_data && volumes_have <replaced
}

REPLICAS=(--label shoal.volume.replicas=1 --label shoal.volume.replicas.interval=10s --label shoal.volume.pause=10s)

replica::prepare() { create; join worker; create_db h1 "${REPLICAS[@]}"; retry is_replicated 2; }
replica::ready() { move::ready; }
replica::run() { write_data; retry is_replicated 2; }
replica::check() { ! cmp -s sums "$SAVED/sums" && has_data && is_replicated 2; }

failover::prepare() { create; join worker; create_db h2 "${REPLICAS[@]}"; retry is_replicated 1; sleep 3; }
failover::ready() { works h1 && h1 node ls | grep -w down; }
failover::run() { h1 volume failover --yes data; }
failover::check() { db_is_on h1 && has_data; }

# Projects

# Creates a project whose service has these fields, and deploys its first version.
create_project() {
  mkdir -p app/files
  echo "services: {web: {command: [sleep, 1d], stop_signal: KILL, restart: always, $1}}" >app/compose.yaml
  printf 'FROM busybox\nCOPY files /files\n' >app/Dockerfile
  echo 1 | tee app/files/version >app/files/obsolete
  deploy
}

deploy() {
  local flags=()
  ! grep -q volumes app/compose.yaml || flags=(--path ./files=volume)
  (cd app && h1 deploy "${flags[@]}")
}

serves() { [ "$(h1 exec app_web sh -c 'cat /files/*')" = "$1" ]; }

upload::prepare() { create; create_project 'build: .'; }
upload::ready() { settled && serves $'1\n1'; }
upload::run() { echo 2 >app/files/version; rm -f app/files/obsolete; deploy; }
upload::check() { serves 2; }

project-files::prepare() { create; create_project 'image: busybox, volumes: ["./files:/files"]'; }
project-files::ready() { upload::ready; }
project-files::run() { upload::run; }
project-files::check() { upload::check; }

# A project's first deployment copies its data into a volume.
volume-import::prepare() {
  create
  mkdir -p app/files
  echo 'services: {web: {image: busybox, command: [sleep, 1d], restart: always, volumes: ["./files:/files"]}}' >app/compose.yaml
  echo imported >app/files/row
}
volume-import::run() { (cd app && h1 deploy --path ./files=import); }
volume-import::check() { serves imported && on 1 '! ls -d engine/volumes/shoal-staging-* 2>/dev/null'; }

# The Docker socket

# Starts the relay, and stops it once the socket leads to the cluster.
docker-socket::prepare() { create; }
docker-socket::run() {
  on 1 "$(command -v node) docker-socket --api unix://\$PWD/shoal.sock --engine unix://\$PWD/docker.sock &
    until docker --host unix://docker.sock node ls; do kill -0 \$!; sleep 0.1; done
    kill \$!; wait \$!"
  touch relayed
}
docker-socket::check() {
  [ -e relayed ] && works h1 && [ "$(docker --host "unix://$LAB/h1/docker.sock" info --format '{{.Swarm.LocalNodeState}}')" = inactive ]
}

if [ "$2" = ready ] && ! declare -F "$1::ready" >/dev/null; then
  settled
else
  "$1::$2"
fi

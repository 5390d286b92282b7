# The steps of roles.rs. SOCKET is the API of the first manager, and MANAGER the address of the
# second. SHOAL is the CLI. The directories vera and dan have the credentials of a viewer and a
# deployer.
set -eEuo pipefail
trap 'echo "failed at line $LINENO" >&2' ERR

root() { docker --host "unix://$SOCKET" "$@"; }
as() { DOCKER_HOST=tcp://$MANAGER:${PORT:-2376} DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH=$1 docker "${@:2}"; }
https() { curl -sS --cacert "$1/ca.pem" -H "Authorization: Bearer $(<"$1/token")" "https://$MANAGER:2376$2" "${@:3}"; }
eventually() { for _ in $(seq 150); do "$@" >/dev/null 2>&1 && return; sleep 0.2; done; "$@"; }
# Runs a command, whatever its exit code, and requires that its output contains $1.
prints() {
  local output
  output=$("${@:2}" 2>&1) || true
  grep -qF -- "$1" <<<"$output" || { echo "expected \"$1\" from ${*:2}, got: $output" >&2; return 1; }
}
stack() {
  cat <<YAML
version: "3.8"
services:
  web:
    image: busybox
    command: [sh, -c, "echo started; exec sleep 1d"]
    init: true
    environment: {PASSWORD: hunter2}
    secrets: [key]
    volumes: ["$1"]
    deploy: {placement: {constraints: [node.hostname == h3]}}
secrets: {key: {file: key.txt}}
volumes: {data: {}, old: {}}
YAML
}
container() { root inspect --format '{{.Status.ContainerStatus.ContainerID}}' "$(root service ps -q "$1")"; }

echo hunter2 >key.txt
eventually as dan version
stack data:/data | as dan stack deploy --detach -c - shop
stack data:/data | root stack deploy --detach -c - blog
for name in shop_web blog_web; do eventually prints started as vera service logs $name; done
stack data:/data | as dan stack deploy --detach -c - shop
own=$(container shop_web) other=$(container blog_web)

# The deployer's own stack.
prints hunter2 as dan service inspect shop_web
prints started as dan logs "$own"
echo piped | prints piped as dan exec -i "$own" cat
status=0; PORT=3376 as dan exec "$own" sh -c 'exit 7' || status=$?; [ $status = 7 ]
prints true https dan /shoal/v1/consul/v1/kv/shop/color -X PUT -d blue

# Everything else.
stack /:/host | prints 'bind mount of / is not allowed' as dan stack deploy --detach -c - shop
stack data:/data | prints 'may change only its own objects' as dan stack deploy --detach -c - blog
PORT=3376 prints 'missing permission administer' as dan run --rm --privileged busybox true
prints 'No such container' as dan exec "$other" true
prints 'no such task or service' as dan service logs blog_web
for list in ps 'service ls' 'network ls' 'volume ls' 'secret ls' 'events --since 1h --until 0s'; do
  # shellcheck disable=SC2086
  for port in 2376 3376; do seen=$(PORT=$port as dan $list); [[ $seen != *blog* ]]; done
done
PORT=3376 prints shop_web as dan ps
prints '"DesiredState"' as dan inspect "$(root service ps -q shop_web)"
prints 'missing permission' as vera cp "$own:/run/secrets/key" -
prints 'missing permission deploy' as vera service scale --detach shop_web=0
prints 'missing grant' https dan /shoal/v1/consul/v1/kv/blog/color -X PUT -d red
prints 'missing grant' https vera /shoal/v1/consul/v1/kv/shop/color
for port in 2376 3376; do PORT=$port prints 'PASSWORD=<hidden>' as vera inspect --format '{{.Config.Env}}' "$own"; done
prints '<hidden>' as vera swarm join-token -q manager

# The catalog publishes SERVICE_* variables as metadata.
root service create --detach --name meta --publish 8099:80 --env SERVICE_DB_URL=hunter2 --init busybox sleep 1d
eventually prints '"db_url":"<hidden>"' https vera /shoal/v1/consul/v1/catalog/service/meta
prints '"db_url":"<hidden>"' https vera /shoal/v1/consul/v1/health/service/meta
prints '"db_url":"hunter2"' curl -sS --unix-socket "$SOCKET" http://node/shoal/v1/consul/v1/health/service/meta
root service rm meta

# A running stack with a proxy network and an external secret is handed to a tenant.
wiki() {
  cat <<YAML
version: "3.8"
services:
  web:
    image: $1
    command: [sh, -c, "cat /run/secrets/db >/data/seen; echo started; exec sleep 1d"]
    init: true
    networks: [proxy]
    ports: ["8098:80"]
    secrets: [db]
    volumes: ["data:/data"]
    deploy: {labels: {traefik.http.routers.wiki.rule: Host(\`wiki.example.com\`)}}
networks: {proxy: {external: true}}
secrets: {db: {external: true}}
volumes: {data: {}}
YAML
}
shoal() { "$SHOAL" -H "unix://$SOCKET" "$@"; }
root network create --driver overlay proxy
root secret create db key.txt
wiki busybox | root stack deploy --detach -c - wiki
root service update --detach --cap-add NET_ADMIN wiki_web
add=(shoal user add ci --role deployer --stack wiki --yes)
obstacles=$(! "${add[@]}" 2>&1)
eval "$(grep -o 'shoal service update .*' <<<"$obstacles")"
eval "add+=($(grep -o -- '--allow .*' <<<"$obstacles" | paste -sd ' '))"
eventually "${add[@]}"
prints 'port:8098, host:wiki.example.com, network:proxy, secret:db' shoal tenant inspect wiki
wiki busybox:latest | sed s/started/released/ | "$SHOAL" --context ci.dockercontext stack deploy -c - wiki
eventually prints released "$SHOAL" --context ci.dockercontext service logs wiki_web

# Removing the user through one manager ends its streams on another.
prints '"Kind":"exec"' https dan /shoal/v1/audit
as dan service logs --follow shop_web >followed 2>&1 &
as dan exec "$own" sh -c 'echo started; sleep 1d' >executed 2>&1 &
for file in followed executed; do eventually grep -q started $file; done
curl -fsS --unix-socket "$SOCKET" -X DELETE http://node/shoal/v1/users/dan
wait
prints 'unknown or were revoked' as dan service ls

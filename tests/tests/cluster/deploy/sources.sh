# The steps of sources.rs. They run in a checkout on the host $GITEA, and reach routes at $INGRESS.
http=http://$GITEA:3000/dev/app.git
ssh=ssh://git@$GITEA:2222/dev/app.git
token=(--token-file ~/token)
key=(--ssh-key ~/key --known-hosts ~/known_hosts)
settings=(--route web=app.test:80 --webhook hook.test --webhook-secret-file ~/webhook-secret)

fail() {
  echo "$*" >&2
  return 1
}

# Usage: prints PATTERN COMMAND...
prints() {
  local output
  output=$("${@:2}" 2>&1) || true
  grep -qE -- "$1" <<<"$output" || fail "expected \"$1\" from ${*:2}: $output"
}

# Like `prints`, but retries for two polls and a failover.
await() {
  local deadline=$((SECONDS + 150))
  until prints "$@" 2>/dev/null || ((SECONDS > deadline)); do sleep 0.3; done
  ((SECONDS <= deadline)) || prints "$@"
}

# Usage: api METHOD PATH [JSON]
api() {
  curl -fsS -o /dev/null -X "$1" -H "Authorization: token $(cat ~/token)" \
    -H 'Content-Type: application/json' -d "${3:-}" "http://$GITEA:3000/api/v1/$2"
}

add_webhook() {
  api POST repos/dev/app/hooks '{"type": "gitea", "active": true, "events": ["push", "delete"], "config":
    {"url": "https://'"$1"'/", "content_type": "json", "secret": "'"$(cat ~/webhook-secret)"'"}}'
}

get() { curl -sSk --max-time 10 --connect-to "::$INGRESS:" "https://$1" "${@:2}"; }
releases() { shoal stack history --quiet app | wc -l; }
commit() { git add --all && git commit -q --allow-empty -m change; }
push() { commit && git push -q --force origin HEAD; }

# Usage: await_head Processed|Failed
await_head() { await "^$1.* at $(git rev-parse --short=12 HEAD)" shoal source inspect app; }

# Waits until the head's release has finished, and serves the head's version.
await_site() {
  await "^Commit.*$(git rev-parse HEAD)" shoal source inspect app
  await "^$(cat version)$" get app.test
}

publish() {
  echo "$1" >version
  push
  await_site
}

# It ends with the lab.
start_gitea() {
  bash -e -o pipefail "$REPOSITORY/tests/tests/cluster/deploy/gitea.sh" >~/../gitea.log 2>&1 &
}

build_image() {
  strip -o ~/stripped ~/bin/shoal
  "$REPOSITORY/packaging/image" ~/stripped shoal-cli:test >~/image.tar
}

create_repository() {
  await pass curl -sS "http://$GITEA:3000/api/healthz"
  ssh-keygen -q -t ed25519 -N '' -f ~/key
  echo 'a long secret for webhooks' >~/webhook-secret
  api POST user/repos '{"name": "app", "private": true}'
  api POST repos/dev/app/keys '{"title": "shoal", "read_only": true, "key": "'"$(cat ~/key.pub)"'"}'

  git branch -M main
  git remote add origin "http://dev:$(cat ~/token)@${http#http://}"
  push
}

add_source() {
  shoal remote enable
  shoal ingress enable
  shoal source add app "$http" "${token[@]}" "${settings[@]}" --package ~/image.tar --allow-unsigned
  await_site
}

reject_wrong_settings() {
  echo "[$GITEA]:2222 $(cat ~/key.pub)" >~/wrong
  prints 'not found' shoal source add other "${http/app/missing}" "${token[@]}"
  prints 'has no branch' shoal source add other "$http" "${token[@]}" --branch missing
  prints 'Authentication failed' shoal source add other "$http" --token-file ~/webhook-secret
  prints 'Host key verification failed' shoal source add app "$ssh" --ssh-key ~/key --known-hosts ~/wrong

  prints "$http" shoal source inspect app
  for kind in source service secret network tenant user; do
    shoal "$kind" ls >~/list
    ! grep -E 'other|-check' ~/list || fail "a $kind remains"
  done
}

# Prints the time from the end of a push until its release has started.
time_push() {
  echo "$1" >version
  push
  TIMEFORMAT=%1R
  { time await_head Processed; } 2>&1
  await_site
}

push_unrelated_commits() {
  local before
  before=$(releases)
  for number in {1..100}; do
    echo "$number" >README
    if ((number % 20)); then commit; else push && await_head Processed; fi
  done
  prints "^$before$" releases
}

# Usage: reject PATTERN OVERRIDE_FILE_CONTENT
reject() {
  echo "$2" >compose.override.yaml
  push
  await_head Failed
  prints "$1" shoal source inspect app
}

reject_escapes() {
  local before outside='outside the checkout' file=/run/secrets/source
  before=$(releases)
  ln -s "$file" link

  reject "$outside" "include: [$file]"
  reject "$outside" "services: {a: {extends: {file: $file, service: a}}}"
  reject "$outside" "services: {web: {env_file: ../../../..$file}}"
  reject "$outside" "{services: {web: {secrets: [a]}}, secrets: {a: {file: $file}}}"
  reject "$outside" "services: {web: {volumes: ['./link:/www/link:ro']}}"
  reject "$outside" "services: {web: {build: {context: /run/secrets, dockerfile_inline: FROM busybox}}}"
  reject 'is hidden' 'services: {web: {environment: ["A=${SHOAL_TOKEN:?is hidden}"]}}'

  prints "^$before$" releases
  rm link compose.override.yaml
}

# Also switches from the token to the deploy key.
build_with_encrypted_variables() {
  age-keygen -o ~/age-key
  shoal source add app "$ssh" "${key[@]}" "${settings[@]}" --age-key ~/age-key --build-node h2

  echo PASSWORD=swordfish42 >.env
  sops --encrypt --in-place --age "$(age-keygen -y ~/age-key)" .env
  printf 'FROM busybox\nARG PASSWORD\nRUN echo "built with $PASSWORD" | tee /www/built\n' >Dockerfile
  echo 'COPY .env /www/copied' >>Dockerfile
  echo 'services: {web: {image: app, build: {args: [PASSWORD]}}}' >compose.override.yaml
  publish built
  await 'built with swordfish42' get app.test/built
  prints '^PASSWORD=ENC' get app.test/copied

  shoal service logs source-app_runner >~/log 2>&1
  prints 'built with' cat ~/log
  ! grep -E "swordfish42|AGE-SECRET|PRIVATE KEY|$(cat ~/token)" ~/log || fail 'the log has a secret'
}

use_stored_variables() {
  local deployer=(env -u SHOAL_HOST SHOAL_CONTEXT="$HOME/eva.dockercontext" shoal)
  shoal user create eva --role deployer --stack app --output ~/eva.dockercontext
  await eva "${deployer[@]}" whoami

  "${deployer[@]}" env set -p app STORED=marlin42
  printf 'ARG STORED\nRUN echo "stored as $STORED" | tee /www/stored\n' >>Dockerfile
  echo 'services: {web: {image: app, build: {args: [PASSWORD, STORED]}}}' >compose.override.yaml
  publish built
  await 'stored as marlin42' get app.test/stored

  # The change needs a build, which the source starts by itself.
  prints pending "${deployer[@]}" env set -p app STORED=marlin43
  await 'stored as marlin43' get app.test/stored

  "${deployer[@]}" logs source-app_runner >~/log 2>&1
  prints 'stored as \*\*\*' cat ~/log
  ! grep marlin4 ~/log || fail 'the log has a stored value'
  prints 'not found' "${deployer[@]}" service inspect source-app_runner
}

preview_a_branch() {
  shoal preview enable app --domain preview.test
  shoal source add app "$http" "${token[@]}" "${settings[@]}" --previews 'try-*' \
    --preview-webhook preview-hook.test
  await 401 get preview-hook.test --data unsigned --write-out '%{http_code}'
  add_webhook preview-hook.test

  git switch -qc try-cart
  echo cart >version
  push
  await '^cart$' get web-try-cart.preview.test

  git switch -q main
  git push -q origin :try-cart
  await '^$' shoal preview ls --quiet
  prints "^$(cat version)$" get app.test
}

# $DOCKER_HOST must be the engine that runs the source.
in_runner() { docker exec "$(docker ps --quiet --filter name=source-app_runner)" sh -c "$1"; }
print_memory() { in_runner 'grep -E "Rss(Anon|File)" /proc/$(pidof shoal)/status | xargs'; }

# Usage: probe_ports ADDRESS...
probe_ports() {
  for node in "$@"; do
    : <"/dev/tcp/$node/9323"
    prints '^open: 2376$' in_runner "echo open: \$(for port in 2376 9323; do
      nc -w 2 $node \$port -e true && echo \$port; done)"
  done
}

# Prints the broken commit.
break_build() {
  echo 'RUN exit 7' >>Dockerfile
  reject 'exit code: 7' 'services: {web: {image: app, build: .}}'
  git rev-parse --short=12 HEAD
}

attempts() { shoal service logs source-app_runner 2>&1 | grep -c "deploying commit $(git rev-parse HEAD)"; }

revoke_key() {
  # The webhook for another branch causes a poll, which must not repeat the broken commit.
  git push -q origin HEAD:refs/heads/other
  sleep 5
  api DELETE repos/dev/app/keys/1

  await 'Permission denied' shoal source inspect app
  prints '^1$' attempts
  prints '^built$' get app.test
}

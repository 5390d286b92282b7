# Continues the guide "Push to deploy": runs the scripts of its pipelines with the users' credentials.

# Prints the literal block that follows the YAML line $1.
block() {
  sed -n "/^ *$1 |\$/,/^[^ ]/{/|\$/d;/^ /p}" ~/docs/guides/push-to-deploy.md
}

# Usage: job ENVIRONMENT SCRIPT
job() {
  env --unset SHOAL_HOST RUNNER_TEMP="$(mktemp --directory)" \
    SHOAL_CREDENTIALS="$(base64 --wrap 0 ~/"$1.dockercontext")" sh -ec "${2:?}"
}

# Usage: github ENVIRONMENT EVENT
github() {
  EVENT=$2 NUMBER=7 SHOAL_PACKAGE=file://$HOME/package.tar.gz job "$1" "$(block run:)"
}

# Usage: gitlab ENVIRONMENT JOB
gitlab() {
  script=$(sed -n "/^$2:\$/,/script:/s/^  script: //p" ~/docs/guides/push-to-deploy.md)
  CI_MERGE_REQUEST_IID=7 job "$1" "$(block -); ${script:?}"
}

# Waits until the host $1 serves the project's current page.
serves() {
  for _ in $(seq 60); do
    curl --silent --max-time 10 --cacert ~/root.pem "https://$1/" | cmp - index.html && return
    sleep 1
  done
  return 1
}

shoal certificate root >~/root.pem
mkdir -p ~/package/usr/bin
ln -s "$(command -v shoal)" ~/package/usr/bin
tar -czf ~/package.tar.gz -C ~/package .

echo github >index.html
github preview opened
serves web-pr-7.preview.localhost
github preview closed
github production push
serves shop.localhost

echo gitlab >index.html
gitlab preview preview
serves web-mr-7.preview.localhost
gitlab preview remove-preview
if gitlab preview production; then
  echo "the previews' user has deployed production"
  exit 1
fi
gitlab production production
serves shop.localhost

left=$(shoal preview ls --quiet)
test -z "$left"

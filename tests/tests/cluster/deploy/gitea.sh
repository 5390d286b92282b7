# Runs Gitea at $GITEA with the user `dev`. Its webhooks go to the ingress at $INGRESS.
export GITEA_WORK_DIR=~/gitea
mkdir -p ~/gitea/custom/conf
ssh-keygen -q -t ed25519 -N '' -f ~/gitea/host-key
echo "[$GITEA]:2222 $(cat ~/gitea/host-key.pub)" >~/known_hosts

cat >~/gitea/custom/conf/app.ini <<CONFIG
I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
[server]
ROOT_URL = http://$GITEA:3000/
START_SSH_SERVER = true
BUILTIN_SSH_SERVER_USER = git
SSH_PORT = 2222
SSH_SERVER_HOST_KEYS = $HOME/gitea/host-key
[database]
DB_TYPE = sqlite3
[security]
INSTALL_LOCK = true
[webhook]
ALLOWED_HOST_LIST = private
SKIP_TLS_VERIFY = true
[cron.update_checker]
ENABLED = false
CONFIG

printf '127.0.0.1 localhost\n%s hook.test preview-hook.test\n' "$INGRESS" >~/gitea/hosts
mount --bind ~/gitea/hosts /etc/hosts

gitea migrate
gitea admin user create --username dev --random-password --email dev@example.com --must-change-password=false
gitea admin user generate-access-token --username dev --scopes all --raw | tail -n 1 >~/token
exec gitea web

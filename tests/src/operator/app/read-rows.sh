# shellcheck shell=bash
# Prints the IDs in the tar archive of a volume, after its database has recovered and been checked.
set -euo pipefail
copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
tar -C "$copy" -xf "$1"
cd "$copy"

if [ -e PG_VERSION ]; then
  rm -f postmaster.pid
  chown -R postgres .
  chmod 700 .
  echo 'SELECT id FROM ledger' |
    runuser -u postgres -- "/usr/lib/postgresql/$(cat PG_VERSION)/bin/postgres" --single -F -D . postgres |
    sed -n 's/.*id = "\([0-9]*\)".*/\1/p'
fi

for database in $(find . -name db.sqlite3); do
  python3 - "$database" <<'PYTHON'
import sqlite3, sys

database = sqlite3.connect(sys.argv[1])
assert database.execute("pragma integrity_check").fetchall() == [("ok",)], "the database is corrupt"
print(*(id for id, in database.execute("select id from ledger")), sep="\n")
PYTHON
done

find . -name ledger.txt -exec cat {} +
find . -path '*/rows/*' -printf '%f\n'

"""Stores the IDs that it is sent, and acknowledges each only once it is durable.

GET /add/ID and /version return the revision, /list returns the IDs, and /started tells when the
process that has the data started. The argument `migrate` creates the tables instead.
"""

import contextlib, fcntl, os, signal, socketserver, sqlite3, sys, time

STORE, DATA, UPLOADS = (os.environ.get(name) for name in ("STORE", "DATA", "UPLOADS"))
STARTED = time.time()
# The rest of a request's work, during which its connection to SQLite stays open.
WORK_SECONDS = 0.05


def setting(name, path):
    with contextlib.suppress(FileNotFoundError):
        return os.environ.get(name) or open(path).read().strip()


SCHEMA = setting("SCHEMA", "/app/schema")
VERSION = (
    f"code={setting('CODE', '/app/code')} settings={setting('SETTINGS', '/settings')} "
    f"environment={os.environ['ENVIRONMENT']} schema={SCHEMA}\n{setting('TOKEN', '/run/secrets/token')}"
)


def query(*statements):
    """Uses one connection for each request, as PHP and Django do. Returns the last result."""
    if STORE == "postgres":
        import psycopg2

        connection = psycopg2.connect(host="db", user="postgres", connect_timeout=3)
        connection.autocommit = True
    else:
        os.makedirs(DATA, exist_ok=True)
        connection = sqlite3.connect(f"{DATA}/db.sqlite3", isolation_level=None)
        connection.execute(f"pragma journal_mode={'wal' if STORE == 'sqlite-wal' else 'delete'}")
        connection.execute("pragma synchronous=extra")

    with contextlib.closing(connection):
        cursor = connection.cursor()
        if not os.environ.get("HAS_MIGRATION"):
            cursor.execute("create table if not exists ledger (id bigint primary key)")
        for statement in statements:
            cursor.execute(statement)
        rows = [str(row[0]) for row in cursor.fetchall()] if cursor.description else []
        time.sleep(WORK_SECONDS)
        return rows


def sync(path, flags=os.O_RDONLY):
    descriptor = os.open(path, flags)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def add_file(folder, id):
    os.makedirs(f"{folder}/rows", exist_ok=True)
    sync(f"{folder}/rows/{id}", os.O_WRONLY | os.O_CREAT)
    sync(f"{folder}/rows")
    sync(folder)


def list_files(folder):
    return os.listdir(f"{folder}/rows") if os.path.isdir(f"{folder}/rows") else []


def read_ledger():
    with contextlib.suppress(FileNotFoundError), open(f"{DATA}/ledger.txt") as ledger:
        return ledger.read().split()
    return []


def add_line(id):
    """Replaces the whole file by renaming, as the stores that keep a JSON document do."""
    os.makedirs(DATA, exist_ok=True)
    with open(f"{DATA}/lock", "a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with open(f"{DATA}/ledger.new", "w") as ledger:
            print(*read_ledger(), id, sep="\n", file=ledger)

        sync(f"{DATA}/ledger.new")
        os.rename(f"{DATA}/ledger.new", f"{DATA}/ledger.txt")
        sync(DATA)


def add(id):
    if STORE == "files":
        add_line(id)
    else:
        needs = [f"table schema_{SCHEMA}"] if os.environ.get("HAS_MIGRATION") else []
        query(*needs, f"insert into ledger values ({id})")
    if UPLOADS:
        add_file(UPLOADS, id)


def list_ids():
    ids = set(read_ledger() if STORE == "files" else query("select id from ledger"))
    return ids & set(list_files(UPLOADS)) if UPLOADS else ids


def respond(action, *arguments):
    if action == "list":
        return "\n".join(list_ids())
    if action == "started":
        return query("select pg_postmaster_start_time()")[0] if STORE == "postgres" else str(STARTED)
    if action == "add":
        add(int(arguments[0]))
    elif action != "version":
        raise LookupError(action)
    return VERSION


class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        request = self.rfile.readline().decode().split()
        while self.rfile.readline().strip():
            pass
        if not request:
            return

        try:
            status, body = 200, respond(*request[1].split("/")[1:])
        except Exception as error:
            status, body = 500, repr(error)
        head = f"HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {len(body.encode())}"
        self.wfile.write(f"{head}\r\n\r\n{body}".encode())


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    request_queue_size = 64


if sys.argv[1:] == ["crash"]:
    sys.exit("failed to start: this revision is faulty")
if sys.argv[1:] == ["migrate"]:
    query(f"create table if not exists schema_{SCHEMA} ()")
    sys.exit()

# Leaving the block waits for the requests that are in progress.
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with Server(("", 8000), Handler) as server:
    server.serve_forever()

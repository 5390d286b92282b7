"""An application whose files are consistent only if they are copied at one moment.

    ledger.py write DIR1 DIR2   Checks the files, and then changes them until it is killed.
    ledger.py check DIR1 DIR2   Prints the number of transfers, or fails.

A counter is stored through memory mappings in both directories, and SQLite moves money between
accounts. `write` creates DIR1/corrupt if the check fails.
"""

import mmap
import random
import sqlite3
import struct
import sys
import time

SIZE = 16 << 20
ACCOUNTS = 20000


def counters(dirs):
    """Returns the places of the counter, in the order in which they are written."""
    places = []
    for directory in dirs:
        with open(f"{directory}/counter", "a+b") as file:
            file.truncate(SIZE)
            mapping = mmap.mmap(file.fileno(), SIZE)
        places += [(mapping, offset) for offset in range(0, SIZE, 1 << 20)]
    return places


def check(places, db):
    values = [struct.unpack_from("q", *place)[0] for place in places]
    assert values == sorted(values, reverse=True) and values[0] - values[-1] <= 1, values
    assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    assert db.execute("SELECT total(balance) FROM accounts").fetchone() == (0,)
    transfers = db.execute("PRAGMA user_version").fetchone()[0]
    assert 0 <= transfers - values[-1] <= 1, (transfers, values[-1])
    return transfers


def main(mode, *dirs):
    places = counters(dirs)
    db = sqlite3.connect(f"{dirs[0]}/ledger.db", isolation_level=None)
    db.executescript(
        f"""PRAGMA journal_mode=WAL; PRAGMA wal_autocheckpoint=50; PRAGMA synchronous=OFF;
        CREATE TABLE IF NOT EXISTS accounts AS
        WITH RECURSIVE n(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM n WHERE id < {ACCOUNTS})
        SELECT 0 AS balance, zeroblob(100) AS filler FROM n"""
    )
    if mode == "check":
        return print(check(places, db))
    try:
        count = check(places, db)
    except Exception as error:
        with open(f"{dirs[0]}/corrupt", "w") as file:
            file.write(repr(error))
        raise
    while True:
        for place in places:
            # One copy of 8 bytes, whereas `pack_into` clears them first.
            place[0][place[1] : place[1] + 8] = struct.pack("q", count)
        count += 1
        db.execute("BEGIN")
        for amount in (count, -count):
            db.execute("UPDATE accounts SET balance = balance + ? WHERE rowid = ?", (amount, random.randint(1, ACCOUNTS)))
        db.execute(f"PRAGMA user_version = {count}")
        db.execute("COMMIT")
        time.sleep(0.002)


main(*sys.argv[1:])

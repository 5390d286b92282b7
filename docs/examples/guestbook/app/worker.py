"""Counts the words of new entries in the background."""

import time

from database import transaction

print("waiting for entries")
while True:
    with transaction() as db:
        db.execute("SELECT id, message FROM entries WHERE words IS NULL FOR UPDATE SKIP LOCKED")
        for entry, message in db.fetchall():
            db.execute("UPDATE entries SET words = %s WHERE id = %s", [len(message.split()), entry])
            print("counted the words of entry", entry)
    time.sleep(1)

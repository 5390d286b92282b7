"""Applies the new files in migrations/, either all or none of them."""

from pathlib import Path

from database import transaction

with transaction() as db:
    db.execute("CREATE TABLE IF NOT EXISTS migrations (name text PRIMARY KEY)")
    for path in sorted(Path("migrations").glob("*.sql")):
        db.execute("INSERT INTO migrations VALUES (%s) ON CONFLICT DO NOTHING", [path.name])
        if db.rowcount:
            print("applying", path.name)
            db.execute(path.read_text())

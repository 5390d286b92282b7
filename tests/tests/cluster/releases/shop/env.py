import os

from alembic import context
from sqlalchemy import create_engine, text

engine = create_engine("postgresql://postgres@db/postgres")

# A separate transaction, so that failed attempts are recorded too.
with engine.begin() as connection:
    connection.execute(text("CREATE TABLE IF NOT EXISTS attempts (version int)"))
    connection.execute(text("INSERT INTO attempts VALUES (:version)"), {"version": os.environ["VERSION"]})

with engine.begin() as connection:
    context.configure(connection=connection)
    context.run_migrations()

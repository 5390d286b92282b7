import os
from contextlib import closing, contextmanager

import psycopg2


@contextmanager
def transaction():
    """Yields a cursor, and commits unless the block raises an exception."""
    with closing(psycopg2.connect(os.environ["DATABASE_URL"], connect_timeout=5)) as connection:
        with connection, connection.cursor() as cursor:
            yield cursor

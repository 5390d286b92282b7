from alembic import op

revision = "version2"
down_revision = "version1"


def upgrade():
    op.execute("ALTER TABLE orders ADD total int")

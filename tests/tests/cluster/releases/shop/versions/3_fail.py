from alembic import op

revision = "version3"
down_revision = "version2"


def upgrade():
    op.execute("ALTER TABLE invoices ADD total int")

from alembic import op

revision = "version1"
down_revision = None


def upgrade():
    op.execute("CREATE TABLE orders (id int)")

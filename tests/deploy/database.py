"""The database of the production page. Its owner is `truck`, because `garbagetruck` is this server's superuser."""

import tempfile
from contextlib import contextmanager
from pathlib import Path

from garbagetruck.storage.embedded.server import EmbeddedPostgres
from tests import programs
from tests.contract.storage.certificates import tls_options
from tests.deploy.files import run


@contextmanager
def database():
    """PostgreSQL with TLS, and the database and owner that the page asks for. Yields its address and authority."""
    binaries = programs.postgres()
    with tempfile.TemporaryDirectory(prefix="garbagetruck-postgres-") as name:
        folder = Path(name)
        folder.chmod(0o711)
        server = EmbeddedPostgres(folder / "server", binaries, durable=False, options=tls_options(folder / "tls"))
        server.start()
        try:
            role, owned = "ROLE truck LOGIN PASSWORD 'w0rd'", "DATABASE garbagetruck OWNER truck"
            psql = (binaries.folder / "psql", server.dsn, "-vON_ERROR_STOP=1", f"-cCREATE {role}", f"-cCREATE {owned}")
            run(*psql, env={"PGPASSWORD": server.password_file.read_text().strip()})
            yield f"127.0.0.1:{server.port}", folder / "tls/ca.pem"
        finally:
            server.stop()

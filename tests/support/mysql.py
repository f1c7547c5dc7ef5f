"""Servers of MariaDB and MySQL for tests. Each has its own folder and port, and reads no file of options."""

import getpass
import secrets
import subprocess
import tempfile
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

import pymysql

from tests.integration.ports import reserved_port
from tests.programs import mysql_server, program
from tests.support.waiting import until

PASSWORD = "s3cret-Pw"
_SMALL = ("--innodb-buffer-pool-size=32M", "--innodb-flush-log-at-trx-commit=0", "--innodb-use-native-aio=0")


@dataclass(frozen=True)
class Server:
    kind: str
    folder: Path
    port: int

    @property
    def socket(self):
        return self.folder / "socket"

    def connect(self, database=None):
        """A connection as root, who has no password."""
        options = {"database": database, "autocommit": True, "ssl_disabled": True}
        return pymysql.connect(unix_socket=str(self.socket), user="root", **options)

    def run(self, *statements, database=None):
        """Run the statements as root, and return the rows of the last one."""
        with closing(self.connect(database)) as connection, connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            return cursor.fetchall()

    def create_user(self):
        """The name of a new user without rights, whose password is `PASSWORD`."""
        user = f"reader_{secrets.token_hex(4)}"
        self.run(f"CREATE USER {user} IDENTIFIED BY '{PASSWORD}'")
        return user

    def dsn(self, user, database):
        return f"mysql://{user}:{PASSWORD}@127.0.0.1:{self.port}/{quote(database, safe='')}"


@dataclass(frozen=True)
class Application:
    """A database and the user who surveys it."""

    server: Server
    name: str
    user: str

    @property
    def dsn(self):
        return self.server.dsn(self.user, self.name)

    def run(self, *statements):
        return self.server.run(*statements, database=self.name)


@contextmanager
def running_server(kind="mariadb", options=()):
    """Start a server of the kind "mariadb" or "mysql", with these further options."""
    binary = program("mariadbd") if kind == "mariadb" else mysql_server()
    with tempfile.TemporaryDirectory(prefix=kind) as name:  # a test's own folder may be too deep for a socket
        server = Server(kind, Path(name), reserved_port())
        common = ["--no-defaults", f"--datadir={name}/data", f"--user={getpass.getuser()}", f"--tmpdir={name}", *_SMALL]
        if kind == "mariadb":
            common.append("--innodb-log-file-size=16M")
            install = [program("mariadb-install-db"), *common, "--auth-root-authentication-method=normal"]
            install += ["--skip-test-db", "--skip-name-resolve"]
            install.append("--rpm")  # or else it gives the system's folder of the PAM plug-in to this user
        else:
            common += ["--innodb-redo-log-capacity=16M", "--loose-mysqlx=0"]
            install = [binary, *common, "--initialize-insecure"]
        installed = subprocess.run(install, capture_output=True, text=True, check=False)
        assert installed.returncode == 0, installed.stdout + installed.stderr
        listening = ["--bind-address=127.0.0.1", f"--port={server.port}", f"--socket={server.socket}"]
        files = [f"--log-error={name}/log", f"--pid-file={name}/pid"]
        command = [binary, *common, *listening, *files, "--skip-name-resolve", *options]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
            try:
                until(lambda: _answers(server, process), 60)
                yield server
            finally:
                process.kill()


def _answers(server, process):
    assert process.poll() is None, (server.folder / "log").read_text()
    try:
        return server.socket.exists() and server.run("SELECT 1")
    except pymysql.OperationalError:
        return False

"""Servers of the MySQL family. `make test` has MariaDB, and `make long` runs the same tests on MySQL."""

import secrets

import pytest

from garbagetruck.cluster.access.issuing import ensure_loopback_certificates
from tests.support.mysql import Application, running_server
from tests.support.sizes import long_except


@pytest.fixture(scope="session")
def server_certificates(tmp_path_factory):
    folder = tmp_path_factory.mktemp("certificates")
    ensure_loopback_certificates(folder, ["reader"])
    return folder


@pytest.fixture(scope="session", params=long_except(["mariadb", "mysql"], "mariadb"))
def mysql_server(request, server_certificates):
    files = {"ca": "api-ca.pem", "cert": "api-localhost.pem", "key": "api-localhost.key"}
    options = [f"--ssl-{option}={server_certificates / name}" for option, name in files.items()]
    with running_server(request.param, options) as server:
        yield server


@pytest.fixture
def mysql(mysql_server):
    """An empty database, with a user who can only read it."""
    name, user = f"app{secrets.token_hex(4)}", mysql_server.create_user()
    mysql_server.run(f"CREATE DATABASE {name} CHARACTER SET utf8mb4", f"GRANT SELECT ON {name}.* TO {user}")
    return Application(mysql_server, name, user)

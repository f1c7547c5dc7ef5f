"""`send` changes a machine only if its node could start, and succeeds only if the handlers work afterwards."""

import re
from contextlib import closing, contextmanager

import pytest

from tests.deploy.machines import ANY_CLEANUP, Machines

pytestmark = [pytest.mark.long, pytest.mark.deploy]

SEND = "sh production/send"
DATABASE = """
pg_ctlcluster "$(ls /etc/postgresql)" main start
su postgres -c "psql -c \\"CREATE ROLE orders LOGIN PASSWORD 'w0rd'\\" -c 'CREATE DATABASE orders OWNER orders'"
su postgres -c "psql orders -c 'SET ROLE orders' -c 'CREATE TABLE uploads (id bigint, name text)'"
"""
ORDERS = """
[handlers.orders]
kind = "sql"
dsn = { file = "/etc/garbagetruck/orders.dsn" }
[handlers.orders.statements.upload]
parameters = { id = "integer" }
observe = "SELECT xmin FROM uploads WHERE id = :id"
steps = [{ sql = "DELETE FROM uploads WHERE id = :id" }]
"""


@pytest.fixture(scope="module")
def site(machine_root, tmp_path_factory):
    with closing(Machines(machine_root, tmp_path_factory.mktemp("site"))) as site:
        site.boot("desk", "n1")
        site.follow("Create the cluster", part=slice(1))
        site.type(DATABASE, "n1", "root")
        port = site.type("pg_lsclusters --no-header", "n1").split()[2]
        site.type(f"echo postgresql://orders:w0rd@127.0.0.1:{port}/orders > production/secrets/orders.dsn")
        site.type(f"cat >> production/cluster.toml <<'END'{ORDERS}END\n{ANY_CLEANUP}")
        site.type(SEND)
        site.type("garbagetruck lease acquire row --ttl 1h --cleanup orders:id=1 --token-file production/app.token")
        yield site


@contextmanager
def edited(site, name, old, new):
    """Without `old`, it appends."""
    file = site.desk / "production" / name
    before = file.read_text()
    assert old in before
    file.write_text(before.replace(old, new) if old else f"{before}\n{new}\n")
    try:
        yield
    finally:
        file.write_text(before)


def installed(site):
    listing = "find /etc/garbagetruck* /etc/systemd/system /var/lib/garbagetruck -path '/var/lib/*/*' -prune -o"
    return site.type(f"{listing} -type f -printf '%p %i %m %u %T@\\n' -o -print", "n1", "root", quiet=True)


@pytest.mark.parametrize(
    ("name", "old", "new", "problem"),
    [
        ("cluster.toml", 'trash = "7d"', 'trash = "soon"', "handlers.file.trash"),
        ("cluster.toml", 'kind = "sql"', 'kind = "sql"\nslot = 1', "handlers.orders"),
        ("cluster.toml", 'kind = "sql"', 'kind = "mysql"', "is not known"),
        ("cluster.toml", "orders.dsn", "lost.dsn", "/etc/garbagetruck/lost.dsn"),
        ("cluster.toml", "", '[cleanup]\nhandlers_file = "more.toml"', "/etc/garbagetruck/more.toml"),
        ("cluster.toml", "", '[node]\ndata_dir = "/var/lib/other"', "node.data_dir"),
        ("cluster.toml", "", '[node]\nhttp = "10.0.0.99:7201"', "cannot listen on 10.0.0.99"),
        ("cluster.toml", "", '[node]\nhttp = "[::]:22"', "port 22"),
        ("tls/n1.example.com.pem", "BEGIN", "BEGUN", "raft.tls_certificate"),
        ("n1.example.com/node.toml", "[raft]", '[raft]\nheartbeat = "soon"', "raft.heartbeat"),
        ("n1.example.com/grants.toml", "role", "rule", "access.grants"),
    ],
)
def test_bad_files_change_nothing(site, name, old, new, problem):
    before = installed(site)
    with edited(site, name, old, new):
        said = site.refusal(SEND)
    site.type("garbagetruck init production")
    assert (problem in said, "keeps those that it has" in said) == (True, True)
    assert installed(site) == before


def test_secret_may_come_from_the_unit(site):
    dsn = (site.desk / "production/secrets/orders.dsn").read_text().strip()
    folder = site.path("n1", "/etc/systemd/system/garbagetruck.service.d")
    with edited(site, "cluster.toml", 'file = "/etc/garbagetruck/orders.dsn"', 'env = "ORDERS"'):
        assert "ORDERS is not set" in site.refusal(SEND)
        folder.mkdir()
        (folder / "own.conf").write_text('[Service]\nEnvironment="A=b c" D=*\nEnvironmentFile=/etc/default/orders\n')
        site.path("n1", "/etc/default/orders").write_text(f"ORDERS={dsn}\n")
        site.type("systemctl daemon-reload && systemctl restart garbagetruck", "n1", "root")
        site.type(SEND)
    site.type(f"rm -r /{folder.relative_to(site.path('n1', '/'))} && systemctl daemon-reload", "n1", "root")
    site.type(SEND)


def test_database_that_is_down_delays_no_grant(site):
    postgres = "pg_ctlcluster $(ls /etc/postgresql) main"
    site.type(f"{postgres} stop", "n1", "root")
    try:
        site.type("echo '# changed' >> production/grants.toml")
        assert "the files are in place" in site.refusal(SEND)
        assert "# changed" in site.path("n1", "/etc/garbagetruck/grants.toml").read_text()
    finally:
        site.type(f"{postgres} start", "n1", "root")
    site.type(SEND)


def test_refused_change_is_no_success(site):
    with edited(site, "cluster.toml", ORDERS, "\n"):
        assert "resources still name it" in site.refusal(SEND)
    site.type(SEND)


def test_changed_store_is_no_success(site):
    with edited(site, "cluster.toml", "SELECT xmin", "SELECT xmin, name"):
        said = site.refusal(SEND)
        assert "nothing is wrong" not in said
        site.type(re.search("`(garbagetruck handler accept .*?)`", said)[1] + " --yes")
        site.type(SEND)
    site.refusal(SEND)
    site.type("garbagetruck handler accept orders --yes")


def test_only_new_scratch_is_made_and_its_restart_is_no_failure(site):
    site.type("garbagetruck init production --scratch /var/jobs")
    said = site.type(SEND)
    assert ("has made /var/jobs" in said, "A new root needs a restart" in said) == (True, True)
    site.type("systemctl restart garbagetruck", "n1", "root")
    assert "restart" not in site.type(SEND)
    site.type("garbagetruck namespace set scratch --grace-min 10s")
    site.type("sudo -u garbagetruck sh -ac '. /etc/garbagetruck/scratch.env; garbagetruck run -- mktemp'", "n1")

    for old, new in (("/var/jobs", "/var/other"), ("", '[handlers.more]\nkind = "file"\nroots = ["/var/other"]')):
        with edited(site, "cluster.toml", old, new):
            assert "mount what belongs there" in site.refusal(SEND)
    site.type("mv /var/jobs /var/away", "n1", "root")
    assert "mount what belongs there" in site.refusal(SEND)
    assert [site.path("n1", each).exists() for each in ("/var/other", "/var/jobs")] == [False, False]

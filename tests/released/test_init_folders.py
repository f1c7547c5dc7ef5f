"""The folder that a release's `init` wrote goes on working, with today's `init` and with today's nodes."""

import gzip
import re
import shutil
import tomllib
from pathlib import Path

import pytest

from garbagetruck.cluster.access import grants
from garbagetruck.cluster.config.loading import load_settings
from tests.released.init_folders import HOSTS, init, unpack

RECORDS = sorted(path.parent for path in Path(__file__).parent.glob("*/init.tgz"))
assert RECORDS
pytestmark = pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.name)


def test_record_has_no_private_key(record):
    packed = gzip.decompress((record / "init.tgz").read_bytes())
    assert b"BEGIN CERTIFICATE" in packed
    assert b"PRIVATE KEY" not in packed


@pytest.mark.parametrize("host", HOSTS)
def test_node_reads_released_machine_folder(record, host, tmp_path):
    folder = unpack(record, tmp_path)
    machine = folder / host
    shutil.copy(folder / f"tls/{host}.key", machine / "node.key")
    shutil.copy(folder / f"tls/api-{host}.key", machine / "api.key")
    loaded = load_settings(machine / "node.toml", {})
    assert [each for each in loaded.warnings if "has no sslmode" not in each] == []
    assert tuple(each.id for each in loaded.settings.cluster.members) == HOSTS
    assert (loaded.settings.access.mode, loaded.settings.storage.kind) == ("enforce", "postgres")
    assert {"file", "host", "tmp"} <= loaded.settings.handlers.keys()

    grants.parse_grants((machine / "grants.toml").read_bytes())
    written = tomllib.loads((machine / "grants.toml").read_text())
    for name in ("app", "scratch", "worker"):
        token = re.search("GARBAGETRUCK_TOKEN=(.*)", (machine / f"{name}.env").read_text())[1]
        assert grants.token_proof(token) in written[name]["proofs"]


def test_init_adds_a_machine_to_released_folder(record, tmp_path):
    folder = unpack(record, tmp_path)
    sources = [folder / "cluster.toml", folder / "grants.toml", *folder.glob("*.token"), *folder.glob("tls/*")]
    before = [each.read_bytes() for each in sources]
    ran = init(folder, "--node=n4.example.com")
    assert "was edited" not in ran.stderr, "no file of the release passes for an edited one"
    assert f"sh {folder}/send --join n4.example.com" in ran.stdout
    assert "--bootstrap" not in ran.stdout
    assert [each.read_bytes() for each in sources] == before
    for host in (*HOSTS, "n4.example.com"):
        assert len(load_settings(folder / host / "node.toml", {}).settings.cluster.members) == 4
        assert (folder / host / "node.key").read_bytes() == (folder / f"tls/{host}.key").read_bytes()


@pytest.mark.parametrize(
    ("own", "advised"),
    [
        ("", ['holders = ["admin", "admin-*", "undo"]', 'cleanups = ["*"]']),
        ('cleanups = ["/srv/uploads/"]\n', ['holders = ["admin", "admin-*", "undo"]']),
        ('holders = ["admin", "admin-*"]\ncleanups = []\n', []),
    ],
    ids=["as written", "one key", "narrowed"],
)
def test_admin_is_told_only_the_keys_that_it_lacks(record, tmp_path, own, advised):
    file = unpack(record, tmp_path) / "grants.toml"
    written = re.sub(r'(?m)^(holders = \["admin".*|cleanups = \["\*"\])\n', "", file.read_text())
    file.write_text(written := written.replace("[admin]\n", f"[admin]\n{own}"))
    said = init(file.parent).stderr
    assert re.findall(r"`(\w+ = .*?)`", said) == advised
    assert len(said.splitlines()) == bool(advised)
    assert file.read_text() == written


def test_released_folder_gets_the_unit_that_waits_for_no_root(record, tmp_path):
    """`send` begins with this run of `init`."""
    folder = unpack(record, tmp_path)
    assert "was edited" not in init(folder).stderr
    for host in HOSTS:
        unit = (folder / host / "garbagetruck.service").read_text()
        assert re.findall("(?m)^RequiresMountsFor=(.*)", unit) == ["/var/lib/garbagetruck"]

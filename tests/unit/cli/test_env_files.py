"""The command line and the node take variables from env files with quotes, spaces or CRLF."""

import pytest
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cluster.config.loading import load_settings
from tests.unit.cli.running import as_printed, fields

MEMBER = '{"id": "n1", "api": "localhost:1", "http": "localhost:2", "raft": "localhost:3", "peer": "localhost:4"}'
NODE = {
    "GARBAGETRUCK_CLUSTER_ID": "c",
    "GARBAGETRUCK_CLUSTER_MEMBERS": f"[{MEMBER}]",
    "GARBAGETRUCK_NODE_ID": "n1",
    "GARBAGETRUCK_NODE_DATA_DIR": "/var/lib/truck",
    "GARBAGETRUCK_MEMORY_LIMIT": "1GiB",
    "GARBAGETRUCK_RAFT_HEARTBEAT": "50ms",
    "GARBAGETRUCK_ACCESS_MODE": "off",
}
every_form = pytest.mark.parametrize("form", ['"{}"', "'{}'", "{}\r", " {} ", '"{}"\r'])


@every_form
def test_node_has_the_same_settings(form):
    written = {name: form.format(value) for name, value in NODE.items()}
    assert load_settings(None, written).settings == load_settings(None, NODE).settings


def test_i2_node_finds_the_folder_that_a_crlf_file_once_named(tmp_path):
    (folder := tmp_path / "data\r").mkdir()
    assert load_settings(None, NODE | {"GARBAGETRUCK_NODE_DATA_DIR": str(folder)}).settings.node.data_dir == folder


def test_secret_stays_exact_with_a_warning():
    handlers = '{"db": {"kind": "sql", "dsn": {"env": "DSN"}}}'
    loaded = load_settings(None, NODE | {"GARBAGETRUCK_HANDLERS": handlers, "DSN": '"hunter2"'})
    assert loaded.settings.handlers["db"].options["dsn"].value == '"hunter2"'
    assert [each for each in loaded.warnings if "DSN includes the quotes" in each]


@every_form
async def test_command_reads_shared_and_typed_flags(api, monkeypatch, form):
    variables = {
        "ENDPOINTS": f"127.0.0.1:{api.port}",
        "NAMESPACE": "default",
        "OUTPUT": "name",
        "TOKEN_FILE": "",
        "TLS_AUTHORITY": "",
        "LEASE_ACQUIRE_TTL": "1m",
    }
    for name, value in variables.items():
        monkeypatch.setenv(f"GARBAGETRUCK_{name}", form.format(value))
    ran = await as_printed("garbagetruck lease acquire r --holder h")
    assert (await fields(api, f"lease get {ran.stdout}"))["ttl_ms"] == 60_000


async def test_free_text_loses_its_line_end(api, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_LEASE_ACQUIRE_HOLDER", "h\r")
    assert (await fields(api, "lease acquire r --ttl 1m"))["holder"] == "h"


@pytest.mark.parametrize(("prefix", "cause"), [('""', "quotes"), ("r ", "spaces")])
async def test_i1_prefix_never_widens(api, monkeypatch, prefix, cause):
    await fields(api, "lease acquire r --ttl 1m --holder h")
    monkeypatch.setenv("GARBAGETRUCK_RESOURCE_LIST_PREFIX", prefix)
    ran = await as_printed(f"garbagetruck resource list -o name --endpoints 127.0.0.1:{api.port}")
    assert ran.stdout == ""
    assert f"GARBAGETRUCK_RESOURCE_LIST_PREFIX includes the {cause}" in ran.stderr


def test_overridden_variable_causes_no_warning(monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_RESOURCE_LIST_PREFIX", '"a"')
    assert "Warning" not in CliRunner().invoke(app, "resource list --prefix a --timeout 1ms").stderr

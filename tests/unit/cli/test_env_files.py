"""A command or a node refuses a variable to which an env file has added quotes, spaces or a carriage return."""

import pytest
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cluster.config.checks import SettingsError
from garbagetruck.cluster.config.loading import load_settings
from tests.unit.cli.running import fields

MEMBER = '{"id": "n1", "api": "localhost:1", "http": "localhost:2", "raft": "localhost:3", "peer": "localhost:4"}'
NODE = {
    "GARBAGETRUCK_CLUSTER_ID": "c",
    "GARBAGETRUCK_CLUSTER_MEMBERS": f"[{MEMBER}]",
    "GARBAGETRUCK_NODE_ID": "n1",
    "GARBAGETRUCK_NODE_DATA_DIR": "/var/lib/truck",
}


def test_i2_node_does_not_start_in_another_folder():
    with pytest.raises(SettingsError, match="GARBAGETRUCK_NODE_DATA_DIR has a line end"):
        load_settings(None, NODE | {"GARBAGETRUCK_NODE_DATA_DIR": "/var/lib/truck\r"})


def test_secret_stays_exact_with_a_warning():
    handlers = '{"db": {"kind": "sql", "dsn": {"env": "DSN"}}}'
    loaded = load_settings(None, NODE | {"GARBAGETRUCK_HANDLERS": handlers, "DSN": '"hunter2"'})
    assert loaded.settings.handlers["db"].options["dsn"].value == '"hunter2"'
    assert [each for each in loaded.warnings if "DSN has quotes" in each]


@pytest.mark.parametrize(
    ("form", "cause"), [('"{}"', 'quotes in its value ("…")'), ("{}\r", "a line end"), ("{} ", "spaces")]
)
@pytest.mark.parametrize(
    ("line", "name", "value"),
    [
        ("lease list", "NAMESPACE", "default"),
        ("lease acquire r", "LEASE_ACQUIRE_TTL", "1m"),
        ("lease acquire r --ttl 1m", "LEASE_ACQUIRE_CLEANUP", "file:path=a"),
        ("cleanup now --reason r --yes", "CLEANUP_NOW_PREFIX", ""),
        ("run true", "DIR", "/srv/scratch"),
    ],
)
def test_i1_variable_never_names_something_else(line, name, value, form, cause):
    ran = CliRunner().invoke(app, line, env={f"GARBAGETRUCK_{name}": form.format(value)})
    assert ran.exit_code == 2
    assert f"GARBAGETRUCK_{name} has {cause}" in ran.stderr


async def test_flag_overrides_a_bad_variable(api, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_NAMESPACE", '"other"')
    monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", '"other"')
    acquired = await fields(api, "lease acquire r --ttl 1m -n default --holder ' h'")
    assert (acquired["namespace"], acquired["holder"]) == ("default", " h")


async def test_cleanup_from_a_variable_may_contain_spaces(api, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_LEASE_ACQUIRE_CLEANUP", "file:path=a b")
    await fields(api, "lease acquire r --ttl 1m")
    assert (await fields(api, "resource get r"))["cleanup"]["parameters"] == {"path": "a b"}

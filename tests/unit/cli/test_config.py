"""Settings as flags, and the configuration to begin with."""

import re
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest
from typer.testing import CliRunner

from garbagetruck.cli.app import app


@pytest.fixture
def sockets():
    """For each port of the example a socket of the test's own, which does not listen yet."""
    with ExitStack() as stack:
        made = {f"7{kind}0{node}": stack.enter_context(socket.socket()) for kind in "1235" for node in "123"}
        for each in made.values():
            each.bind(("127.0.0.1", 0))
        yield made


@pytest.fixture
def config(tmp_path: Path, sockets) -> Path:
    path, example = tmp_path / "n1.toml", CliRunner().invoke(app, ["config", "example"]).stdout
    path.write_text(re.sub(r"(?<=:)7\d+", lambda port: str(sockets[port[0]].getsockname()[1]), example))
    return path


def show(config: Path, *flags: str, **environment: str) -> list[str]:
    result = CliRunner(env=environment).invoke(app, ["config", "show", "--config", str(config), "--origin", *flags])
    assert result.exit_code == 0, result.stderr
    return [line for line in result.stdout.splitlines() if line.startswith("raft.heartbeat ")]


def test_example_config_passes_check(config: Path) -> None:
    result = CliRunner().invoke(app, ["config", "check", "--config", str(config)])
    assert (result.exit_code, result.stdout) == (0, "")
    assert "nothing is wrong" in result.stderr


def test_unreachable_member_is_only_a_note(config, sockets):
    for port in ("7302", "7502", "7303"):
        sockets[port].listen()
    result = CliRunner().invoke(app, ["config", "check", "--config", str(config)])
    (note,) = [line for line in result.stderr.splitlines() if line.startswith("Note: ")]
    assert (result.exit_code, "member n3" in note, "peer" in note, "raft" in note) == (0, True, True, False)


def test_storage_folder_is_checked_not_created(config):
    line = ["config", "check", "--config", str(config), "--storage-folder"]
    assert "Error: storage.folder" in CliRunner().invoke(app, [*line, str(config / "copies")]).stderr
    assert CliRunner().invoke(app, [*line, str(config.parent / "copies")]).exit_code == 0
    assert not (config.parent / "copies").exists()


def test_a_flag_beats_a_variable_beats_the_file(config: Path) -> None:
    assert show(config)[0].endswith("# default")
    assert show(config, GARBAGETRUCK_RAFT_HEARTBEAT="60ms")[0].endswith("# environment GARBAGETRUCK_RAFT_HEARTBEAT")
    (line,) = show(config, "--raft-heartbeat", "70ms", GARBAGETRUCK_RAFT_HEARTBEAT="60ms")
    assert "70ms" in line
    assert line.endswith("# flag --raft-heartbeat")
    assert show(config, "--raft-heartbeat=70ms") == [line]


@pytest.mark.parametrize(
    ("flags", "reported"),
    [
        (["--raft-heartbeat"], "needs a value"),
        (["--raft-heartbeat=1s", "--raft-heartbeat=2s"], "given twice"),
        (["stray"], "stray is not known"),
    ],
)
def test_a_wrong_setting_flag_is_wrong_usage(config: Path, flags: list[str], reported: str) -> None:
    result = CliRunner().invoke(app, ["config", "check", "--config", str(config), *flags])
    assert result.exit_code == 2
    assert reported in result.stderr


def test_check_reports_all_errors_and_env_typos(config: Path) -> None:
    result = CliRunner().invoke(
        app, ["config", "check", "--config", str(config), "--raft-heartbeat", "soon", "--node-id", "?"]
    )
    assert result.exit_code == 1
    assert "raft.heartbeat" in result.stderr
    assert "node.id" in result.stderr
    environment = {"GARBAGETRUCK_RAFT_HEARTBEET": "1s"}
    result = CliRunner(env=environment).invoke(app, ["config", "check", "--config", str(config)])
    assert "did you mean GARBAGETRUCK_RAFT_HEARTBEAT?" in result.stderr


def test_all_handler_errors_are_reported_at_once(config: Path) -> None:
    handlers = """
        [handlers.one]
        kind = "file"
        roots = ["relative"]
        [handlers.two]
        kind = "http"
        base_url = "ftp://x"
        [handlers.three]
        kind = "zip"
        [handlers.four]
        kind = "file"
        roots = ["/nonexistent"]
    """
    config.write_text(config.read_text() + handlers)
    result = CliRunner().invoke(app, ["config", "check", "--config", str(config)])
    assert result.exit_code == 1
    for key in ("handlers.one", "handlers.two.base_url", "handlers.three.kind", "handlers.four"):
        assert key in result.stderr


@pytest.mark.parametrize(
    ("flag", "reported"),
    [
        (["--queue-operations-max", str(10**20)], "queue.operations_max: '100000000000000000000' is out of bounds"),
        (["--queue-operations-max", "9" * 5_000], "is out of bounds"),
        (["--queue-operations-max", "1e9"], "'1e9' is not a whole number"),
        (["--raft-heartbeat", "9" * 5_000 + "ms"], "raft.heartbeat: '999999999999...99999999999ms' is not a duration"),
        (["--handlers", f'{{"file":{{"slots":{10**20}}}}}'], f"handlers.file.slots: {10**20} is out of bounds"),
        (["--handlers", f'{{"file":{{"slots":{"9" * 5_000}}}}}'], "handlers: the text is not JSON"),
        (["--handlers", "[" * 100_000], "handlers: the text is nested more than 32 levels"),
    ],
)
def test_huge_number_gets_one_line_error(config: Path, flag: list[str], reported: str) -> None:
    result = CliRunner().invoke(app, ["config", "check", "--config", str(config), *flag])
    assert result.exit_code == 1
    (line,) = result.stderr.splitlines()
    assert reported in line
    assert len(line) < 300


@pytest.mark.parametrize("value", ["9" * 5_000, "[" * 100_000])
def test_file_beyond_a_limit_is_refused(config: Path, value: str) -> None:
    config.write_text(f"x = {value}\n{config.read_text()}")
    result = CliRunner().invoke(app, ["config", "check", "--config", str(config)])
    assert result.exit_code == 1
    assert re.search(r"n1\.toml: (has a number|is nested)", result.stderr)


@pytest.mark.parametrize(
    "setting",
    [
        pytest.param('[raft]\nheartbeat = "soon"', id="a value that is none"),
        pytest.param('[raft]\nheartbeat = "400ms"', id="one that does not fit the others"),
        pytest.param("[raft]\nheartbeat_of = 1", id="a key that is none"),
    ],
)
def test_handler_and_setting_errors_appear_together(config: Path, setting: str) -> None:
    handlers = """
        [handlers.one]
        kind = "http"
        base_url = "ftp://x"
        [handlers.two]
        slots = 0
        [handlers.three]
        kind = "file"
        roots = ["/nonexistent"]
        [handlers.four]
        token = "hunter2"
        [handlers.five]
        kind = "zip"
    """
    config.write_text(f"{config.read_text()}\n{setting}\n{handlers}")
    result = CliRunner().invoke(app, ["config", "check", "--config", str(config)])
    assert result.exit_code == 1
    wrong = ("raft.", "one.base_url", "two.slots", "three", "four.token", "five.kind")
    lines = result.stderr.splitlines()
    assert [any(part in line for line in lines) for part in wrong] == [True] * len(wrong), result.stderr
    assert "nothing is wrong" not in result.stderr


def test_check_probes_store_handlers(config: Path, closed_port) -> None:
    handlers = """
        [handlers.orders]
        kind = "sql"
        dsn = { env = "ORDERS" }
        [handlers.orders.statements.upload]
        parameters = { id = "integer" }
        steps = [{ sql = "DELETE FROM uploads WHERE id = :id AND token < :fencing_token" }]
        [handlers.blobs]
        kind = "s3"
        endpoint_url = "http://127.0.0.1:PORT"
        fence = "version"
        buckets = { uploads = ["tmp/"] }
        credentials = { access_key_id = { env = "KEY_ID" }, secret_access_key = { env = "KEY" } }
    """
    config.write_text(f"{config.read_text()}\n{handlers}".replace("PORT", str(closed_port)))
    secrets = {"ORDERS": f"postgresql://u:hush-1@127.0.0.1:{closed_port}/orders", "KEY_ID": "AKIA", "KEY": "hush-2"}
    result = CliRunner(env=secrets).invoke(app, ["config", "check", "--config", str(config)])
    assert result.exit_code == 1
    assert re.findall(r"^Error: ([\w.]+)", result.stderr, re.MULTILINE) == ["handlers.orders", "handlers.blobs"]
    assert "Warning: handlers.orders.statements.upload: this statement has no `observe`" in result.stderr
    assert "Warning: handlers.blobs: cleaning a prefix leaves unfinished uploads behind" in result.stderr
    shown = CliRunner(env=secrets).invoke(app, ["config", "show", "--config", str(config)])
    assert shown.exit_code == 0
    assert "handlers" in shown.stdout
    assert "hush" not in shown.stdout + result.stderr


def test_inline_store_secret_is_refused(config: Path) -> None:
    handlers = """
        [handlers.orders]
        kind = "sql"
        dsn = "postgresql://u:hush@127.0.0.1/orders"
        [handlers.blobs]
        kind = "s3"
        credentials = { access_key_id = "AKIA", secret_access_key = "hush" }
    """
    config.write_text(f"{config.read_text()}\n{handlers}")
    result = CliRunner().invoke(app, ["config", "check", "--config", str(config)])
    assert result.exit_code == 1
    for key in ("handlers.orders.dsn", "handlers.blobs.credentials.secret_access_key"):
        assert key in result.stderr
    assert "hush" not in result.stderr


@pytest.mark.parametrize(
    ("cluster", "certificate", "authority", "reported"),
    [
        ("example", "n1.pem", "ca.pem", None),
        ("example", "n1.crt", "ca.pem", "raft.tls_certificate: {}/n1.crt cannot be read: No such file or directory"),
        ("example", "n2.pem", "ca.pem", "n2.pem with key {}/n1.key"),
        ("example", "n1.pem", "n1.key", "TLS authority {}/n1.key"),
        ("example", "n1.pem", "n2.pem", "raft.tls_authority cannot verify {}/n1.pem"),
        ("another", "n1.pem", "ca.pem", "{}/n1.pem is not valid for node n1 of cluster example"),
    ],
)
def test_check_reports_bad_raft_certificate(
    config: Path, cluster: str, certificate: str, authority: str, reported: str | None
) -> None:
    folder = config.parent / "tls"
    made = CliRunner().invoke(app, ["tls", "init", cluster, "--dir", str(folder), "--node", "n1", "--node", "n2"])
    assert made.exit_code == 0
    files = {"certificate": certificate, "key": "n1.key", "authority": authority}
    flags = [text for name, file in files.items() for text in (f"--raft-tls-{name}", str(folder / file))]
    result = CliRunner().invoke(app, ["config", "check", "--config", str(config), *flags])
    assert result.exit_code == (0 if reported is None else 1), result.stderr
    assert (reported or "nothing is wrong").format(folder) in result.stderr


def test_unreadable_password_file_is_reported(config: Path, closed_port) -> None:
    dsn = f"postgresql://u@127.0.0.1:{closed_port}/d"
    flags = ["--storage-kind", "postgres", "--storage-dsn", dsn, "--storage-password-file"]
    result = CliRunner().invoke(app, ["config", "check", "--config", str(config), *flags, str(config.parent / "none")])
    assert result.exit_code == 1
    assert "none cannot be read: No such file or directory; check the path" in result.stderr

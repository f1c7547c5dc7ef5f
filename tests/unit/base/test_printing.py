"""Users' text cannot begin a line, command a terminal or reverse what follows. JSON keeps the true value."""

import io
import json
import logging

import pytest
import structlog
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.client import InvalidArgument, connect
from garbagetruck.cluster.node.logs import configure_logs
from tests.unit.api.stand import stand
from tests.unit.cli.running import fields, output_of

HOSTILE = "a\nFORGED\x1b[2J\u202e\x9b"
ESCAPED = r"a\nFORGED\x1b[2J\u202e\x9b"
REVERSING = "a\u202egpj.exe"


def assert_harmless(text):
    assert "FORGED" in text
    assert all(line.isprintable() and not line.startswith("FORGED") for line in text.split("\n")), text


@pytest.mark.parametrize(
    "arguments",
    [
        ["resource", "import", HOSTILE],
        ["access", "check", HOSTILE],
        ["config", "check", "--config", HOSTILE],
        ["status", "--token-file", HOSTILE],
        ["status", HOSTILE],
        ["status", f"--{HOSTILE}"],
        [f"--{HOSTILE}"],
    ],
    ids=lambda arguments: ascii(arguments[:2]),
)
def test_argument_is_escaped_on_stderr(arguments):
    assert_harmless(CliRunner().invoke(app, arguments).stderr)


async def test_name_is_escaped_for_people_and_true_in_json(tmp_path):
    (tmp_path / "lines").write_text(json.dumps({"resource": HOSTILE, "cleanup": "file:path=a"}))
    async with stand() as api:
        assert_harmless(await output_of(api, f"resource import {tmp_path}/lines", 1))
        for line in (f"lease acquire {REVERSING} --ttl 1m", "resource list", f"resource explain {REVERSING}"):
            said = await output_of(api, line)
            assert r"a\u202egpj.exe" in said
            assert REVERSING not in said
        assert (await fields(api, "resource list"))["resources"][0]["resource"] == REVERSING


@pytest.mark.parametrize("log_format", ["console", "json"])
def test_node_log_is_escaped(log_format):
    configure_logs(level="info", log_format=log_format, node_id="n1", stream=(stream := io.StringIO()))
    log = structlog.get_logger("garbagetruck.tests")
    log.info("cleaned", resource=REVERSING, error=HOSTILE, names=[HOSTILE])
    log.error("failed", exc_info=OSError(HOSTILE))
    logging.getLogger("library").warning("trouble with %s", HOSTILE)
    assert_harmless(stream.getvalue())
    if log_format == "json":
        assert json.loads(stream.getvalue().splitlines()[0])["error"] == HOSTILE
    else:
        assert f"error='{ESCAPED}'" in stream.getvalue()


async def test_client_escapes_its_exceptions_and_its_log(tmp_path, caplog):
    async with stand() as api, connect(f"127.0.0.1:{api.port}", token=tmp_path / HOSTILE) as truck:
        with pytest.raises(InvalidArgument) as caught:
            await truck.acquire("r", holder="h", ttl=60, labels={REVERSING: "v" * 300})
    assert r"a\u202egpj.exe" in str(caught.value)
    assert caught.value.message == str(caught.value)
    assert caught.value.violations[0].field == f"labels[{REVERSING}]"
    assert ESCAPED in caplog.messages[0]

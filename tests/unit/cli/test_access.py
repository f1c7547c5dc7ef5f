"""Tokens, certificates and grants on the command line, over a real server."""

import asyncio
import datetime as dt
import hashlib
import json
import subprocess
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from garbagetruck.cli.importing import importer
from garbagetruck.cluster.access.grants import Mode, format_proof_line, new_token
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.unit.api.stand import closed, stand
from tests.unit.cli.running import as_printed, fields, output_of

RESIZER, ONCALL = new_token(), new_token()
OPERATOR = f'[oncall]\nrole = "operator"\nnamespaces = ["*"]\n{format_proof_line(ONCALL)}\n'
GRANTS = f"""{OPERATOR}
[resizer]
role = "client"
namespaces = ["default"]
resources = ["uploads/"]
cleanups = ["file:/uploads/"]
{format_proof_line(RESIZER, dt.date(2999, 6, 15))}
"""


@pytest.fixture
async def api(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "resizer").write_text(RESIZER)
    (tmp_path / "oncall").write_text(ONCALL)
    async with stand(access=closed(tmp_path, GRANTS, mode=getattr(request, "param", Mode.ENFORCE))) as built:
        with capture_logs():  # the server would log into the command's output
            yield built


async def test_token_comes_with_proof_and_private_file(tmp_path):
    token, proof = (await as_printed("garbagetruck access token")).stdout.splitlines()
    assert proof == f"sha256:{hashlib.sha256(token.encode()).hexdigest()}"
    file = tmp_path / "token"
    saved = await as_printed(f"garbagetruck access token --save {file}")
    await as_printed(f"garbagetruck access token --save {file}", 1)
    assert format_proof_line(file.read_text().strip()) in saved.stderr
    assert "gtk_" not in saved.output
    assert file.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("line", ["status", "watch", "lease list -A", "access who", "lease renew a", "cleanup pause"])
async def test_without_a_token_the_exit_code_is_6(api, line):
    assert "--token-file" in await output_of(api, line, 6)


@pytest.mark.parametrize(
    ("line", "method"),
    [
        ("lease renew a", "BatchRenew"),
        ("lease acquire a --ttl 1m", "Acquire"),
        ("lease exec a --ttl 1m true", "Acquire"),
        ("lease list --holder resizer", "ListLeases"),
        ("lease release a --keep-resource", "BatchRelease"),
        ("resource import lines", "BatchAcquire"),
    ],
)
@pytest.mark.parametrize("token", ["empty", "missing"])
async def test_i12_holder_with_bad_token_still_sends_call(api, tmp_path, line, method, token):
    (tmp_path / "empty").touch()
    (tmp_path / "lines").write_text('{"resource": "a", "cleanup": "file:path=a"}')
    arguments = [*GARBAGETRUCK, *line.split(), "--token-file", token, "--endpoints", f"127.0.0.1:{api.port}"]
    if "exec" in line:  # it handles signals, which takes the main thread
        assert (await asyncio.to_thread(subprocess.run, arguments, check=False)).returncode == 6
    else:
        assert "token" in await output_of(api, f"{line} --token-file {token}", 6)
    assert any(each.endswith(f"/{method}") for each in api.tally.started)


async def test_i12_a_refused_import_sends_every_batch(api, tmp_path, monkeypatch):
    monkeypatch.setattr(importer, "BATCH_LINES_MAX", 1)
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", "two words")
    (tmp_path / "lines").write_text(
        json.dumps([{"resource": each, "cleanup": f"file:path={each}"} for each in "abcde"])
    )
    assert "--from-line 1" in await output_of(api, "resource import lines", 6)
    assert sum(each.endswith("/BatchAcquire") for each in api.tally.started) == 5


@pytest.mark.parametrize("line", ["status", "lease renew a", "worker worker -- true"])
async def test_i21_token_is_not_sent_to_a_name_without_tls(api, monkeypatch, line):
    """Names below `localhost` never leave the machine, but the client does not rely on any resolver."""
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", RESIZER)
    refused = await as_printed(f"garbagetruck --endpoints node.localhost:{api.port} {line}", 2)
    assert "GARBAGETRUCK_INSECURE_PLAINTEXT=1" in refused.output
    assert api.tally.started == []


async def test_empty_token_file_stops_other_commands(api, tmp_path):
    (tmp_path / "empty").touch()
    await output_of(api, "cleanup pause --token-file empty", 2)
    assert api.tally.started == []


async def test_token_file_beats_env_and_stays_secret(api, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", RESIZER)
    assert "resizer, resizer-*" in await output_of(api, "access who")
    assert await output_of(api, "--token-file oncall access who -o name") == "oncall\n"
    for slip in (f"--token-file {RESIZER}", f"--token {RESIZER}", f"--token={RESIZER}"):
        assert RESIZER not in await output_of(api, f"status {slip}", 2)


async def test_operator_checks_grants_and_releases_leases(api, tmp_path):
    await output_of(api, "lease acquire backups/1 --ttl 1m --token-file resizer", 6)
    lease = await fields(api, "lease acquire uploads/1 --ttl 1m --token-file resizer")
    (tmp_path / "new.toml").write_text(OPERATOR)
    await output_of(api, "access check grants.toml --token-file oncall")
    assert "could renew 1 lease;" in await output_of(api, "access check new.toml --token-file oncall", 5)
    assert "is valid: 1 grant," in await output_of(api, "access check new.toml --offline")
    assert ONCALL not in await output_of(api, "access check oncall --offline", 1)
    release = f"lease release --holder {lease['holder']} --token-file oncall"
    assert "--reason" in await output_of(api, release, 1)
    assert "released 1 lease of" in await output_of(api, f"{release} --reason gone")


async def test_import_continues_past_forbidden_line(api, tmp_path):
    lines = [{"resource": name, "cleanup": f"file:path={name}"} for name in ("backups/1", "uploads/1")]
    (tmp_path / "lines").write_text(json.dumps(lines))
    report = json.loads(await output_of(api, "resource import lines --token-file resizer -o json", 6))
    assert (report["refused"], report["imported"]) == (1, 1)


@pytest.mark.parametrize("api", [Mode.OBSERVE], indirect=True)
async def test_status_shows_denials_grants_and_expiries(api, tmp_path):
    digest = (await fields(api, "access check grants.toml --offline"))["digest"]
    await output_of(api, "cleanup pause --token-file resizer")
    (tmp_path / "grants.toml").write_text("[")
    api.backend.access.refresh()
    api.peers.statuses["n1"] = replace(api.peers.local_status(), access=api.backend.access.status())
    shown = await output_of(api, "status --token-file oncall", 1)
    assert "would be refused: grant resizer, CleanupService.Pause, 1 time," in shown
    assert f"{digest} (bad file)" in shown
    assert "2999-06-1" in shown
    assert "--token-file oncall --yes" in shown


async def test_a_check_warns_of_shared_holder_names(tmp_path):
    file = tmp_path / "grants.toml"
    file.write_text(f'{GRANTS}[all]\nrole = "client"\nnamespaces = ["*"]\nholders = ["*"]\nproofs = []')
    result = await as_printed(f"garbagetruck access check {file} --offline -o json")
    (warning,) = json.loads(result.stdout)["warnings"]
    assert warning.startswith('all and resizer share the holders "resizer" in namespace "default"')
    assert warning in result.stderr

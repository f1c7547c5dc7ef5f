"""How `send` judges each problem of a node. tests/deploy/test_send.py runs it on real machines."""

import os
import subprocess
from dataclasses import replace
from unittest import mock

import pytest

from garbagetruck.cluster.access.guard import AccessFacts
from garbagetruck.cluster.cleanup import reloading
from garbagetruck.cluster.cleanup.registry import build_registry
from garbagetruck.cluster.errors import NoLeader
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.file import Markers
from garbagetruck.cluster.handlers.settings import HandlerSettings, HandlerSettingsError
from garbagetruck.cluster.machine.records import CleanupSpec, StoreRecord
from garbagetruck.cluster.machine.records.operations import NoteReusedRoot
from tests.architecture.checkout import ROOT
from tests.unit.cli.running import as_printed

SEND = ROOT / "deploy/systemd/send"
STAND_INS = {
    "ssh": "cat > /dev/null",
    "seq": "echo 1 2",
    "sleep": "echo >> sleeps",
    "garbagetruck": 'case $* in *"status -o json") cat status.json ;; *status) cat warnings >&2 ;; esac',
}
"""With these, `send` asks at most twice, and gets the answers that the test has saved."""
SUCCEEDS = "succeeds"
NEEDS_RESTART = "needs a restart"
CANNOT_TELL = "cannot tell"
FAILS = "fails after waiting"
FAILS_AT_ONCE = "fails at once"


def run_send(folder):
    """Send to n1 and n3, and return how that ended, and what it said."""
    for name, command in STAND_INS.items():
        (folder / name).write_text(f"#!/bin/sh\n{command}\n")
        (folder / name).chmod(0o755)
    for node in ("n1", "n3"):
        (folder / f"machine-{node}").mkdir(exist_ok=True)
        (folder / f"machine-{node}/install").write_text(f"node={node}\n")
    (folder / "machines").write_text("machine-n1\nmachine-n3\n")
    (folder / "operator.env").touch()
    (folder / "sleeps").write_text("")
    (folder / "send").write_bytes(SEND.read_bytes())
    variables = {"PATH": f"{folder}:{os.defpath}"}
    ran = subprocess.run(
        ["sh", "send"], cwd=folder, env=variables, input="", capture_output=True, text=True, check=False
    )
    if ran.returncode:
        assert "not all handlers work" in ran.stderr
        has_waited = len((folder / "sleeps").read_text()) > 1
        return FAILS if has_waited else FAILS_AT_ONCE, ran.stderr
    if "needs a restart" in ran.stderr:
        return NEEDS_RESTART, ran.stderr
    return CANNOT_TELL if "it is unknown" in ran.stderr else SUCCEEDS, ran.stderr


async def save_status(api, folder):
    status = f"garbagetruck status --endpoints 127.0.0.1:{api.port}"
    (folder / "status.json").write_text((await as_printed(f"{status} -o json", exits=None)).stdout)
    (folder / "warnings").write_text((await as_printed(status, exits=None)).stderr)


# -- The problems ------------------------------------------------------------------------------------------------------


def report(api, node="n1", **changes):
    api.peers.statuses[node] = replace(api.peers.statuses[node], **changes)


def registry_of(root, *, joined=False):
    settings = HandlerSettings(name="file", kind="file", options={"roots": [str(root)]})
    return build_registry([settings], run_blocking=run_directly, markers=Markers(joined=joined))


async def report_start(api, registry):
    await registry.start()
    report(api, disabled_handlers=(*registry.disabled.items(),), disabled_reasons=(*registry.disabled_reasons.items(),))
    await registry.stop()


def report_refusal(api, error):
    report(
        api,
        handlers_problem=reloading._describe_reload_error(error),
        handlers_reason=reloading._warning_reason_for_error(error),
    )


async def nothing(api, root):
    pass


async def other_nodes_handler(api, root):
    report(api, "n2", disabled_handlers=(("file", '"node_id":"n1","reason":"store_changed"'),))


async def missing_root(api, root):
    await report_start(api, registry_of(root / "missing"))


async def unwritable_root(api, root):
    with mock.patch("os.access", return_value=False):
        await report_start(api, registry_of(root))


async def unmarked_root(api, root):
    await report_start(api, registry_of(root, joined=True))


async def unwritable_root_in_a_change(api, root):
    registry = registry_of(root)
    await registry.start()
    with mock.patch("os.access", return_value=False), pytest.raises(HandlerSettingsError) as raised:
        await registry.replace_handlers(registry_of(root), mock.AsyncMock(), renew=["file"])
    await registry.stop()
    report_refusal(api, raised.value)


async def changed_store(api, root):
    stores = (("file", (StoreRecord("root", "/new", "file:/new", ""),)),)
    for node in api.peers.statuses:
        report(api, node, stores=stores, disabled_handlers=(("file", "why"),))


async def removed_handler(api, root):
    with pytest.raises(reloading.InUseError) as raised:
        reloading._require_cleanup_unaffected(CleanupSpec("file", (), "file:/a"), None, None, "")
    report_refusal(api, raised.value)


async def change_without_a_leader(api, root):
    report_refusal(api, NoLeader("why"))


async def bad_grants(api, root):
    report(api, access=AccessFacts("enforce", "digest", "why", (), ()))


async def no_grants(api, root):
    report(api, access=AccessFacts("enforce", "", "why", (), ()))


async def bad_certificate(api, root):
    report(api, access=AccessFacts("enforce", "digest", "", (), (), "why"))


async def unreadable_configuration(api, root):
    report_refusal(api, PermissionError())


async def silent_node(api, root):
    api.peers.unreachable.add("n3")


async def reused_root(api, root):
    api.gateway.apply(NoteReusedRoot("/srv/progress", is_reused=True))


@pytest.fixture
def root(tmp_path):
    (tmp_path / "root").mkdir()
    return tmp_path / "root"


# -- The verdicts ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("problem", "expected"),
    [
        (nothing, SUCCEEDS),
        (other_nodes_handler, SUCCEEDS),
        (missing_root, FAILS),
        (unwritable_root, NEEDS_RESTART),
        (unmarked_root, NEEDS_RESTART),
        (unwritable_root_in_a_change, NEEDS_RESTART),
        (changed_store, FAILS_AT_ONCE),
        (removed_handler, FAILS_AT_ONCE),
        (change_without_a_leader, FAILS),
        (bad_grants, FAILS),
        (no_grants, FAILS),
        (bad_certificate, FAILS),
    ],
)
async def test_verdict_follows_from_the_typed_reason(api, root, tmp_path, problem, expected):
    await problem(api, root)
    await save_status(api, tmp_path)
    (tmp_path / "warnings").write_text("other words")
    assert run_send(tmp_path)[0] == expected


@pytest.mark.parametrize(
    ("problem", "expected"), [(unreadable_configuration, FAILS), (silent_node, CANNOT_TELL), (reused_root, SUCCEEDS)]
)
async def test_warning_is_shown_with_the_verdict(api, root, tmp_path, problem, expected):
    await problem(api, root)
    await save_status(api, tmp_path)
    verdict, said = run_send(tmp_path)
    assert verdict == expected
    assert (tmp_path / "warnings").read_text().splitlines()[0] in said


def test_cluster_that_does_not_answer_is_no_silent_success(tmp_path):
    (tmp_path / "status.json").touch()
    assert run_send(tmp_path)[0] == CANNOT_TELL


@pytest.mark.parametrize(("members", "added"), [("n1", ["n2", "n3"]), ("n2", [])])
def test_machines_join_in_turn_until_one_fails(tmp_path, members, added):
    cluster_answers = f"""case $* in
        *"member list"*) echo {members} ;;
        *"member add"*) echo "$5" ;;
        *status*) echo '"incarnation": 2, "warnings": []' ;;
    esac"""
    for name, command in (STAND_INS | {"garbagetruck": cluster_answers}).items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{command}\n")
        (tmp_path / name).chmod(0o755)
    for node in ("n2", "n3"):
        (tmp_path / node).mkdir()
        (tmp_path / node / "install").write_text(f"node={node}\n")
        (tmp_path / node / "node.toml").write_text("incarnation = 2\n")
    (tmp_path / "machines").write_text("n2\nn3\n")
    (tmp_path / "operator.env").touch()
    (tmp_path / "send").write_bytes(SEND.read_bytes())
    words, variables = ["sh", "send", "--join", "n2", "n3"], {"PATH": f"{tmp_path}:{os.defpath}"}
    ran = subprocess.run(words, cwd=tmp_path, env=variables, input="", capture_output=True, text=True, check=False)
    assert (ran.stdout.split(), ran.returncode == 0) == (added, bool(added))

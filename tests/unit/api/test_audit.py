"""Every operator's call is one line of the log."""

import asyncio
import json
import subprocess
import sys

import pytest
from structlog.testing import capture_logs

from garbagetruck.cluster.access.grants import Mode
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.errors import OutcomeUnknown
from garbagetruck.v1 import cleanup_pb2
from tests.support.waiting import eventually
from tests.unit.api.callers import ALLOWED, BY_ROLE, HARMLESS, METHODS, Caller, file, grant, token
from tests.unit.api.stand import closed, stand
from tests.unit.api.valid_requests import GOOD

NOT_LOGGED = {
    "ListSnapshots",
    "VerifySnapshot",
    "CheckGrants",
    "GetErasure",
    "ListPrefix",
    "Release",
    "BatchRelease",
    "CloseSession",
}
"""Of what only operators or holders may call: the reads, and what holders do all the time."""


@pytest.fixture
def lines():
    with capture_logs() as captured:
        yield lambda: [each for each in captured if each["event"] == "operator_call"]


@pytest.fixture
async def api():
    async with stand() as built:
        built.call = Caller(built.channel)
        yield built


@pytest.fixture
async def guarded(tmp_path):
    async with stand(access=closed(tmp_path, BY_ROLE + grant("app", "client"), Mode.ENFORCE)) as built:
        yield built


async def test_exactly_the_operators_methods_are_logged(api, lines):
    """A new method is in `ALLOWED`, and so is expected here, too."""
    of_operators = ("admin", "operator admin", "client operator admin")
    expected = {name for roles in of_operators for name in ALLOWED[roles].split()} - NOT_LOGGED
    for name, method in METHODS.items():
        await api.call.reason(name, **HARMLESS.get(name, GOOD.get(f"{method.containing_service.name}.{name}", {})))
    await eventually(lambda: len(lines()) >= len(expected))
    assert sorted(each["method"].partition(".")[2] for each in lines()) == sorted(expected)


async def test_lowered_grace_is_logged(guarded, lines):
    await Caller(guarded.channel, "admin")("Set", namespace="billing", request_id="r", cleanup={"grace_ms_min": 0})
    (line,) = lines()
    assert (line["method"], line["grant"], line["outcome"]) == ("NamespaceService.Set", "admin", "ok")
    assert line["arguments"] == {"namespace": "billing", "cleanup": {"grace_ms_min": 0}}
    assert line["peer"].startswith("ipv4:127.0.0.1:")


async def test_every_denial_is_logged(guarded, lines):
    for name in ("viewer", "viewer", ""):
        await Caller(guarded.channel, name).reason("Pause", reason="why")
    await eventually(lambda: len(lines()) == 3)
    assert [(each["grant"], each["outcome"], each["reason"]) for each in lines()] == [
        *[("viewer", "denied", "PERMISSION_DENIED")] * 2,
        (None, "denied", "UNAUTHENTICATED"),
    ]


async def test_i11_refused_unknown_and_cancelled_differ(api, lines):
    await api.call.reason("Retry", resource="nothing")
    api.gateway.failure = OutcomeUnknown("no answer")
    await api.call.reason("Pause", reason="why")
    api.gateway.failure, api.gateway.blocked = None, asyncio.Event()
    asked = len(api.gateway.timeouts_s)
    waiting = api.call.start("Pause", reason="why")
    await api.gateway.asked(asked + 1)
    waiting.cancel()
    await eventually(lambda: len(lines()) == 3)
    await api.server.drain()
    await api.call.reason("Pause", reason="why")
    await eventually(lambda: len(lines()) == 4)
    assert [(each["outcome"], each.get("reason")) for each in lines()] == [
        ("refused", "RESOURCE_NOT_FOUND"),
        ("unknown", "OUTCOME_UNKNOWN"),
        ("cancelled", None),
        ("refused", "DRAINING"),
    ]
    assert all(each["peer"].startswith("ipv4:") for each in lines())


async def test_console_calls_are_logged(guarded, lines):
    request = cleanup_pb2.PauseRequest(reason="why")
    await guarded.server.invoke("CleanupService.Pause", request, token=token("operator"))
    with pytest.raises(CallError):
        await guarded.server.invoke("CleanupService.Pause", request, token=token("viewer"), peer="console:10.0.0.1")
    assert [(each["grant"], each["peer"], each["outcome"]) for each in lines()] == [
        ("operator", "console", "ok"),
        ("viewer", "console:10.0.0.1", "denied"),
    ]


async def test_releases_for_others_are_logged_without_ids(guarded, lines):
    app, admin = Caller(guarded.channel, "app"), Caller(guarded.channel, "admin")
    session = (await app("OpenSession", holder="app", ttl_ms=60_000)).session
    own, taken = await app.acquire("own"), await app.acquire("taken")
    await app("Release", lease_id=own.id)
    assert lines() == []
    await admin("BatchRelease", lease_ids=[taken.id, "z" * 26])
    await admin("CloseSession", session_id=session.id)
    await admin.reason("Release", lease_id="z" * 26, on_behalf=True)
    await Caller(guarded.channel, "client")("BatchRelease", lease_ids=[(await app.acquire("other")).id])
    batch, closing, unknown, denied = lines()
    assert batch["arguments"]["lease_ids"] == [{"holder": "app", "resource": "taken"}, {}]
    assert (batch["outcome"], batch["items_refused"]) == ("partly", {"LEASE_NOT_FOUND": 1})
    assert closing["arguments"] == {"session_id": {"holder": "app"}}
    assert (unknown["outcome"], denied["outcome"]) == ("refused", "denied")
    assert not any(each in str(lines()) for each in (taken.id, session.id, "z" * 26, token("admin")))


async def test_release_of_a_holder_is_logged_without_grants(api, lines):
    await api.call("BatchRelease", holder="h")
    assert [(each["grant"], each["arguments"]) for each in lines()] == [(None, {"holder": "h"})]


async def test_unkeep_is_logged_wherever_it_is_in_a_batch(api, lines):
    items = [{"resource": f"r{each}", "holder": "h", "ttl_ms": 1_000} for each in range(200)]
    await api.call("BatchAcquire", items=items)
    assert lines() == []
    erasing = items[0] | {"resource": "kept", "cleanup": file("secret"), "labels": {"a": "secret"}, "unkeep": True}
    await api.call("BatchAcquire", items=[*items, erasing])
    await api.call.reason("Acquire", **erasing, ticket="gtt_secret", request_id="secret")
    await eventually(lambda: len(lines()) == 2)
    assert [each["resource"] for each in lines()[0]["arguments"]["items"]] == ["kept"]
    assert lines()[0]["outcome"] == "ok"
    assert "secret" not in str(lines())


async def test_large_request_makes_a_short_line(api, lines):
    items = [{"resource": f"{each:x<1000}"} for each in range(1_000)]
    await api.call.reason("BatchSettle", items=items, verdict="VERDICT_RETRY", reason="r" * 1_000)
    await api.call.reason("SetFleetBrake", share=float("nan"))
    await eventually(lambda: len(lines()) == 2)
    assert len(json.dumps(lines(), allow_nan=False)) < 8_000
    assert (lines()[0]["arguments"]["items_count"], lines()[0]["arguments"]["verdict"]) == (1_000, "VERDICT_RETRY")


FORGER = """
import asyncio, sys
from garbagetruck.cluster.node.logs import configure_logs
from tests.unit.api.callers import Caller
from tests.unit.api.stand import stand

async def main():
    async with stand() as api:
        await Caller(api.channel).reason("Retry", resource="a\\u2028forged \\u202e")

configure_logs(level="error", log_format=sys.argv[1], node_id="n1", stream=sys.stdout)
asyncio.run(main())
"""


@pytest.mark.long
@pytest.mark.parametrize("log_format", ["json", "console"])
def test_line_is_written_at_any_level_and_text_stays_text(log_format):
    ran = subprocess.run([sys.executable, "-c", FORGER, log_format], capture_output=True, text=True, check=True)
    (line,) = ran.stdout.splitlines()
    assert "operator_call" in line
    assert "forged" in line
    assert line.isprintable()

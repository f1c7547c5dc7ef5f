"""Which claims bring an embargo: those of handlers that cannot fence, unless the operator says otherwise (I1, I5)."""

from collections.abc import Mapping

import pytest

from garbagetruck.cluster.cleanup.registry import Registered, build_registry
from garbagetruck.cluster.cleanup.wrappers import OnOwnLoop
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.interface import Handler, ObservationError
from garbagetruck.cluster.handlers.settings import EMBARGO_MS, UNFENCED, HandlerSettings
from garbagetruck.cluster.machine.records.operations import ClaimCleanup
from tests.unit.cleanup.fakes import FakeLedger, ProbeHandler, due
from tests.unit.cleanup.stage import Stage, leading

S3 = {"buckets": {"scratch": ["*"]}, "ambient_credentials": True}
UPLOAD = {"steps": [{"sql": "DELETE FROM uploads"}]}


async def claimed(handler: ProbeHandler) -> ClaimCleanup:
    ledger = FakeLedger(due("r1"))
    async with leading(Stage(ledger, {"probe": handler})):
        await ledger.reports_reach(1)
    return ledger.claims[0]


async def test_i5_unfenced_handler_claims_with_embargo() -> None:
    handler = ProbeHandler()
    assert (await claimed(handler)).embargo_ms is None
    handler.can_fence = False
    claim = await claimed(handler)
    assert (claim.embargo_ms, claim.identity) == (EMBARGO_MS, "seen-r1")


async def test_i5_unfenced_observation_claims_with_embargo() -> None:
    async def observe(_parameters: Mapping[str, str]) -> str:
        return f"{UNFENCED}1 objects"

    handler = ProbeHandler()
    handler.on_observe = observe
    assert (await claimed(handler)).embargo_ms == EMBARGO_MS


async def test_failed_observation_claims_without_embargo() -> None:
    handler = ProbeHandler()
    handler.can_fence = False

    async def fail(_parameters: Mapping[str, str]) -> str:
        raise ObservationError("no such host")

    handler.on_observe = fail
    assert (await claimed(handler)).embargo_ms is None
    assert handler.calls == []


@pytest.mark.parametrize(
    ("can_fence", "set_ms", "wanted_ms"),
    [(True, None, 0), (False, None, EMBARGO_MS), (False, 0, 0), (False, 5_000, 5_000), (True, 5_000, 5_000)],
)
def test_configured_embargo_overrides_default(can_fence: bool, set_ms: int | None, wanted_ms: int) -> None:
    handler = ProbeHandler()
    handler.can_fence = can_fence
    settings = HandlerSettings(name="a", kind="probe", options={}, embargo_ms=set_ms)
    assert Registered(settings, handler).embargo_ms({"name": "r"}) == wanted_ms


def test_i21_plug_in_that_neither_observes_nor_says_that_it_fences_gets_an_embargo() -> None:
    class Blind(Handler):
        scheme = "blind"
        canonical_target = ProbeHandler.canonical_target
        clean = ProbeHandler.clean

    class Observing(Blind):
        observe = ProbeHandler.observe

    settings = HandlerSettings(name="a", kind="probe", options={})
    assert Registered(settings, Blind()).embargo_ms({}) == EMBARGO_MS
    assert Registered(settings, Observing()).embargo_ms({}) == 0


def test_plug_in_embargo_follows_its_fencing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    handler = ProbeHandler()
    settings = HandlerSettings(name="a", kind="probe", options={})
    registered = Registered(settings, OnOwnLoop(handler, "a", lambda *_: pytest.fail("no thread is needed")))
    assert registered.embargo_ms({}) == 0
    handler.can_fence = False
    assert registered.embargo_ms({}) == EMBARGO_MS
    monkeypatch.delattr(handler, "can_fence")
    assert registered.embargo_ms({}) == EMBARGO_MS


@pytest.mark.parametrize(
    ("kind", "options", "parameters", "fences"),
    [
        ("file", {"roots": ["/srv"]}, {"path": "a"}, True),
        ("http", {"base_url": "https://a.example"}, {"path": "a"}, False),
        ("http", {"base_url": "https://a.example", "compares_tokens": True}, {"path": "a"}, True),
        ("grpc", {"address": "a.example:1"}, {"path": "a"}, False),
        ("grpc", {"address": "a.example:1", "compares_tokens": True}, {"path": "a"}, True),
        ("s3", {**S3, "fence": "version"}, {"key": "k"}, True),
        ("s3", {**S3, "fence": "etag"}, {"key": "k"}, False),
        ("s3", {**S3, "fence": "none"}, {"key": "k"}, False),
        ("s3", {**S3, "fence": "none"}, {"key": "k", "upload_id": "u"}, True),
        ("sql", {**UPLOAD, "unfenced": True}, {"statement": "s"}, False),
        ("sql", {**UPLOAD, "observe": "SELECT xmin FROM uploads"}, {"statement": "s"}, True),
        ("sql", {"steps": [{"sql": "DELETE FROM u WHERE t < :fencing_token"}]}, {"statement": "s"}, True),
    ],
)
def test_built_in_kinds_declare_their_fencing(
    kind: str, options: Mapping[str, object], parameters: Mapping[str, str], *, fences: bool
) -> None:
    if kind == "sql":
        options = {"dsn": "postgresql://u@localhost/d", "statements": {"s": options}}
    registry = build_registry([HandlerSettings(name="h", kind=kind, options=options)], run_blocking=run_directly)
    registered = registry.find("h")
    assert registered is not None
    assert registered.handler.fences(parameters) == fences

"""Cleanups travel together from due to reported, and each keeps its own token, outcome and error."""

import asyncio
import contextlib

import pytest

from garbagetruck.cluster.cleanup.ledger import NotProposedError
from garbagetruck.cluster.config.executor import GROUP_MAX, BreakerSettings, ExecutorSettings
from garbagetruck.cluster.handlers.interface import CleanupResult, NotYet
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import ClaimCleanup, ReportCleanup
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from tests.unit.cleanup.fakes import FakeLedger, ProbeHandler, due
from tests.unit.cleanup.stage import Stage, leading, turns

WIDENING = ExecutorSettings(slots_max=8, file_attempts_max=32, breaker=BreakerSettings(failures_min=0))


def backlog(count, **more):
    return [due(str(number), **more) for number in range(count)]


def sizes(ledger, kind):
    return [len(each) for each in ledger.proposals if isinstance(each[0], kind)]


async def cleaned(stage):
    count = len(stage.ledger.due)
    async with leading(stage):
        await stage.ledger.reports_reach(count)
    return stage.ledger


async def test_due_cleanups_share_proposals():
    ledger = await cleaned(Stage(FakeLedger(*backlog(150))))
    assert sizes(ledger, ClaimCleanup) == sizes(ledger, ReportCleanup) == [64, 64, 22]


async def test_a_proposal_is_bounded_and_of_one_namespace():
    resources = backlog(GROUP_MAX + 1) + backlog(3, namespace="other")
    ledger = await cleaned(Stage(FakeLedger(*resources), settings=ExecutorSettings(slots_max=1_000)))
    assert sorted(sizes(ledger, ClaimCleanup)) == [1, 3, GROUP_MAX]
    assert all(len({each.namespace for each in proposal}) == 1 for proposal in ledger.proposals)


async def test_a_lone_cleanup_waits_for_no_timer():
    stage = Stage(FakeLedger(due("lone")))
    async with leading(stage):
        await turns()
        assert stage.ledger.results() == {"lone": [ReportResult.DONE]}


async def test_i13_batched_cleanups_report_separately():
    async def observe(parameters):
        if parameters["name"] == "1":
            raise NotYet("it is busy")
        return parameters["name"]

    async def clean(call):
        if call.resource == "2":
            raise OSError("it is locked")
        return CleanupResult.already_gone() if call.resource == "3" else CleanupResult.done()

    handler, ledger = ProbeHandler(), FakeLedger(*backlog(5))
    handler.on_observe, handler.on_clean = observe, clean
    ledger.refusals.append(Refused(Reason.CLAIM_NOT_CURRENT, "it was leased again"))
    async with leading(Stage(ledger, {"probe": handler}, ExecutorSettings(rest_ms=60_000))):
        await ledger.reports_reach(3)
    assert [len(each) for each in ledger.proposals] == [5, 3]
    assert [each.resource for each in ledger.postponed] == ["1"]
    assert [(each.resource, each.identity, each.fencing_token) for each in handler.calls] == [
        ("2", "2", 101),
        ("3", "3", 102),
        ("4", "4", 103),
    ]
    assert [(each.token, each.result, each.error) for each in ledger.reports] == [
        (101, ReportResult.FAILED, "the handler raised OSError('it is locked')"),
        (102, ReportResult.ALREADY_GONE, ""),
        (103, ReportResult.DONE, ""),
    ]


@pytest.mark.parametrize("step", ["observe", "clean"])
async def test_i4_hung_cleanup_does_not_block_batch(step):
    goes_on, handler, ledger = asyncio.Event(), ProbeHandler(), FakeLedger(*backlog(200))

    async def answer(name, result):
        if name == "7":
            await goes_on.wait()
        return result

    if step == "observe":
        handler.on_observe = lambda parameters: answer(parameters["name"], "seen")
    else:
        handler.on_clean = lambda call: answer(call.resource, CleanupResult.done())
    async with leading(Stage(ledger, {"probe": handler})):
        await ledger.reports_reach(199)
        assert "7" not in ledger.results()
        goes_on.set()
        await ledger.reports_reach(200)
    assert sizes(ledger, ReportCleanup) == [63, 63, 63, 10, 1]


async def test_i4_ignored_timeout_delays_no_other_report():
    goes_on, handler, ledger = asyncio.Event(), ProbeHandler(), FakeLedger(*backlog(3))

    async def clean(call):
        with contextlib.suppress(*([asyncio.CancelledError] if call.resource == "1" else [])):
            await asyncio.Event().wait()
        await goes_on.wait()
        return CleanupResult.done()

    handler.on_clean = clean
    async with leading(Stage(ledger, {"probe": handler}, ExecutorSettings(attempt_timeout_ms=20))):
        await ledger.reports_reach(2)
        goes_on.set()
        await ledger.reports_reach(3)
    *early, late = [(each.resource, each.error) for each in ledger.reports]
    assert early == [("0", "timed out after 20 ms"), ("2", "timed out after 20 ms")]
    assert late == ("1", "")


async def test_timed_out_calls_are_reported_in_order():
    handler, ledger = ProbeHandler(), FakeLedger(*backlog(32))
    handler.on_clean = lambda _call: asyncio.Event().wait()
    async with leading(Stage(ledger, {"probe": handler}, ExecutorSettings(attempt_timeout_ms=200))):
        await ledger.reports_reach(32)
    assert [each.resource for each in ledger.reports] == [each.resource for each in handler.calls]


async def test_i8_lost_leadership_starts_no_more_calls():
    async def clean(call):
        if call.resource == "2":
            executor.stopped_leading(1)
        return CleanupResult.done()

    handler, ledger = ProbeHandler(), FakeLedger(*backlog(10))
    handler.on_clean = clean
    async with leading(Stage(ledger, {"probe": handler})) as executor:
        await turns()
    assert [each.resource for each in handler.calls] == ["0", "1", "2"]
    assert ledger.reports == []


@pytest.mark.parametrize("after_turns", range(14))
async def test_lost_leadership_frees_every_slot(after_turns):
    stage = Stage(FakeLedger(*backlog(64)))
    async with leading(stage) as executor:
        await turns(after_turns)
        executor.stopped_leading(1)
        await turns()
        assert executor.running == 0
        stage.ledger.due.clear()
        stage.ledger.add(*backlog(64, namespace="next"))
        executor.started_leading(2)
        await turns()
    assert sizes(stage.ledger, ReportCleanup)[-1] == 64
    assert stage.ledger.reports[-1].namespace == "next"


async def test_failed_proposal_retries_all_its_reports():
    async def fail_the_second(_operations):
        if len(ledger.proposals) == 2:
            raise NotProposedError

    ledger = FakeLedger(*backlog(10))
    ledger.before_proposal = fail_the_second
    await cleaned(Stage(ledger, settings=ExecutorSettings(report_retry_ms_min=1)))
    assert ledger.results() == {str(number): [ReportResult.DONE] for number in range(10)}
    assert len(ledger.claims) == 10


async def test_i8_lost_leadership_drops_gathered_claims():
    async def observe(parameters):
        if parameters["name"] == "9":
            executor.stopped_leading(1)
        return "seen"

    handler, ledger = ProbeHandler(), FakeLedger(*backlog(10))
    handler.on_observe = observe
    async with leading(Stage(ledger, {"probe": handler})) as executor:
        await turns()
        assert ledger.looked == 10
    assert ledger.proposals == []


@pytest.mark.parametrize("kind", ["file", "s3", "azure"])
async def test_quick_batches_grow_then_reset_when_idle(kind):
    stage = Stage(FakeLedger(*backlog(120)), settings=WIDENING, kind=kind)
    async with leading(stage):
        await stage.ledger.reports_reach(120)
        await turns()
        stage.clock.advance_ms(1_000)
        stage.ledger.add(*backlog(24))
        await stage.ledger.reports_reach(144)
    assert sizes(stage.ledger, ClaimCleanup) == [8, 16, 32, 32, 32, 8, 16]


async def test_split_file_batch_regains_full_size():
    goes_on = asyncio.Event()

    async def clean(call):
        if 24 <= int(call.resource) < 36:
            await goes_on.wait()
        return CleanupResult.done()

    handler = ProbeHandler()
    handler.on_clean = clean
    stage = Stage(FakeLedger(*backlog(120)), {"probe": handler}, WIDENING, kind="file")
    async with leading(stage):
        await stage.ledger.reports_reach(44)
        await turns()
        goes_on.set()
        await stage.ledger.reports_reach(120)
    assert sizes(stage.ledger, ReportCleanup) == [8, 16, 20, 12, 32, 32]


@pytest.mark.parametrize("turn", ["slow", "failing"])
async def test_slow_or_failing_file_batches_shrink(turn):
    async def clean(call):
        if int(call.resource) >= 24 and turn == "failing":
            return CleanupResult.failed("the disk is read-only")
        stage.clock.advance_ms(0 if int(call.resource) < 24 else 200)
        return CleanupResult.done()

    handler = ProbeHandler()
    handler.on_clean = clean
    stage = Stage(FakeLedger(*backlog(72)), {"probe": handler}, WIDENING, kind="file")
    assert sizes(await cleaned(stage), ClaimCleanup) == [8, 16, 32, 8, 8]


@pytest.mark.parametrize(
    "bounded", [{"kind": "file", "slots": {"probe": 8}}, {"kind": "http"}, {"kind": "probe"}], ids=str
)
async def test_configured_slots_or_other_kinds_never_widen(bounded):
    ledger = await cleaned(Stage(FakeLedger(*backlog(40)), settings=WIDENING, **bounded))
    assert sizes(ledger, ClaimCleanup) == [8] * 5

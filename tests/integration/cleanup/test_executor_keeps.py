"""The executor with a real machine: kept targets, a handler's `Keep`, and resources with several cleanups."""

import threading

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from garbagetruck.cluster.cleanup.meter import AttemptEnd
from garbagetruck.cluster.cleanup.wrappers import OnOwnLoop
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.http import make_http_handler_factory
from garbagetruck.cluster.handlers.interface import ABSENT, CleanupResult, Keep, NotYet, ObservationError
from garbagetruck.cluster.machine.records import ResourceState
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, Reason
from tests.integration.cleanup.databases import FENCED, OBSERVE
from tests.integration.cleanup.http_service import LOOPBACK
from tests.integration.cleanup.one_leader import leader_with
from tests.support.machine_driver import AT_ONCE, accepted, refused
from tests.support.waiting import eventually
from tests.unit.cleanup.fakes import ProbeHandler

ROW = ("rows", {"name": "row"})
BLOB = ("blobs", {"name": "blob"})
UPLOAD = ("rows", {"id": "42"})


class Keeper(ProbeHandler):
    def may_keep(self, _parameters):
        return True


def raising(error):
    async def answer(_):
        raise error

    return answer


def answering(identity):
    async def answer(_):
        return identity

    return answer


def events(logs):
    return [each["event"] for each in logs]


@pytest.fixture
def rows():
    return Keeper()


@pytest.fixture
def blobs():
    return ProbeHandler()


async def test_i14_kept_target_is_skipped_others_cleaned(rows, blobs):
    blobs.on_observe = raising(AssertionError("it is not asked"))
    async with leader_with(rows=rows, blobs=blobs) as leader:
        leader.use(BLOB, resource="first", keep=True)
        with capture_logs() as logs:
            leader.use(BLOB, ROW)
            await leader.until_over()
    assert (len(rows.calls), blobs.calls, leader.meter.ends) == (1, [], [AttemptEnd.DONE])
    assert events(logs) == ["cleanup_kept", "cleanup_done"]


@pytest.mark.parametrize(("hook", "ends"), [("on_observe", []), ("on_clean", [AttemptEnd.KEEP])])
async def test_i14_a_plug_in_keeps_the_whole_resource(rows, blobs, hook, ends):
    setattr(rows, hook, raising(Keep("confirmed \udc80")))
    plug_in = OnOwnLoop(rows, "rows", lambda run, name: threading.Thread(target=run, name=name, daemon=True))
    async with leader_with(rows=plug_in, blobs=blobs) as leader:
        assert leader.registry.may_keep(*ROW)
        with capture_logs() as logs:
            leader.use(ROW, BLOB)
            await leader.until_over()
    assert leader.machine.is_kept("probe:/blob")
    assert (blobs.calls, leader.meter.ends, leader.meter.lateness_s) == ([], ends, [])
    assert [(each["event"], each["because"]) for each in logs] == [("cleanup_kept", "confirmed \\udc80")]


@pytest.mark.parametrize("keeps", [True, False])
async def test_i14_may_keep_handler_observes_kept_target(rows, blobs, keeps):
    rows.on_observe = raising(Keep("confirmed")) if keeps else answering(ABSENT)
    async with leader_with(rows=rows, blobs=blobs) as leader:
        leader.use(ROW, resource="first", keep=True)
        leader.use(ROW, BLOB)
        await leader.until_over()
    assert (rows.calls, len(blobs.calls), leader.machine.is_kept("probe:/blob")) == ([], int(not keeps), keeps)


async def test_i1_later_steps_wait_for_pending_kept_row(rows, blobs):
    rows.on_observe = answering("a pending row under an id that was kept before")
    async with leader_with(rows=rows, blobs=blobs) as leader:
        leader.use(ROW, resource="first", keep=True)
        with capture_logs() as logs:
            leader.use(ROW, BLOB)
            await eventually(lambda: logs)
        assert events(logs) == ["cleanup_not_yet"]
        rows.on_observe = raising(Keep("confirmed"))
        leader.ledger.advance(600_000)
        await leader.until_over()
    assert blobs.calls == []


@pytest.mark.parametrize("error", [ObservationError("away", retryable=False), RuntimeError("away"), NotYet("away")])
async def test_i14_later_steps_wait_if_observe_fails(rows, blobs, error):
    rows.on_observe = raising(error)
    async with leader_with(rows=rows, blobs=blobs) as leader:
        leader.use(ROW, resource="first", keep=True)
        with capture_logs() as logs:
            leader.use(ROW, BLOB)
            await eventually(lambda: logs)
        assert (events(logs), "away" in logs[0]["because"], leader.find().claims) == (["cleanup_not_yet"], True, 0)
        rows.on_observe = raising(Keep("confirmed"))
        leader.ledger.advance(600_000)
        await leader.until_over()
    assert blobs.calls == []


async def test_i14_later_steps_wait_if_statement_is_gone(database, blobs):
    statement = database.statement(FENCED, keep_if=OBSERVE)
    first = ("rows", {"statement": "upload", "id": "42"})
    async with leader_with(rows=database.made_handler(statements={"upload": statement}), blobs=blobs) as before:
        before.use(first, resource="first", keep=True)
        before.use(first, BLOB, grace_ms=1_000)
    async with leader_with(
        before.driver, rows=database.made_handler(statements={"new": statement}), blobs=blobs
    ) as now:
        with capture_logs() as logs:
            now.ledger.advance(1_000)
            await eventually(lambda: logs)
    assert (events(logs), blobs.calls) == (["cleanup_not_yet"], [])


@pytest.mark.parametrize("hook", ["on_observe", "on_clean"])
async def test_i13_a_keep_after_a_deletion_is_a_dead_letter(rows, blobs, hook):
    setattr(rows, hook, raising(Keep("confirmed")))
    async with leader_with(rows=rows, blobs=blobs) as leader:
        with capture_logs() as logs:
            leader.use(BLOB, ROW)
            await eventually(lambda: leader.find().state is ResourceState.DEAD_LETTER)
    assert events(logs) == ["cleanup_done", "cleanup_kept_too_late"]


@pytest.mark.parametrize("attempts_max", [1, 10])
async def test_foreign_key_failure_allows_lease_and_keep(database, blobs, attempts_max):
    await database.write(42, 0)
    await database.execute("INSERT INTO parts VALUES (42, 1)")
    rows = database.made_handler(statements={"upload": database.statement(FENCED, observe=OBSERVE)})
    async with leader_with(rows=rows, blobs=blobs) as leader:
        leader.driver.settings(cleanup=replace(AT_ONCE, attempts_max=attempts_max))
        leader.use(UPLOAD, BLOB)
        await eventually(lambda: leader.meter.ends)
        assert leader.find().state is (ResourceState.DEAD_LETTER if attempts_max == 1 else ResourceState.DUE)
        leader.use(UPLOAD, BLOB, keep=True)
    assert (leader.machine.is_kept("probe:/blob"), blobs.calls, await database.rows()) == (True, [], {42: 0})


async def test_cleanup_deferred_by_unless_allows_lease(database):
    await database.write(42, 0)
    unless = "SELECT WHERE current_setting('transaction_read_only') = 'off'"
    rows = database.made_handler(statements={"upload": database.statement(FENCED, unless=unless)})
    async with leader_with(rows=rows) as leader:
        leader.use(UPLOAD)
        assert await eventually(lambda: leader.meter.ends) == [AttemptEnd.ACCEPTED]
        accepted(leader.driver.one(leader.acquiring(UPLOAD)), LeaseGranted)


async def test_refused_connection_blocks_no_lease(closed_port):
    options = {"base_url": f"http://127.0.0.1:{closed_port}", "allow_addresses": LOOPBACK}
    async with leader_with(index=make_http_handler_factory(run_directly)(options, "index")) as leader:
        leader.use(("index", {"path": "42"}))
        await eventually(lambda: leader.meter.ends)
        accepted(leader.driver.one(leader.acquiring(("index", {"path": "42"}))), LeaseGranted)


async def test_i1_one_attempt_of_unknown_outcome_blocks_leases(blobs):
    answers = [CleanupResult.failed("no answer"), CleanupResult.failed("refused", untouched=True)]

    async def fail(call):
        return answers[call.attempt - 1]

    blobs.on_clean = fail
    async with leader_with(blobs=blobs) as leader:
        leader.use(BLOB)
        await eventually(lambda: leader.meter.ends)
        leader.ledger.advance(600_000)
        await eventually(lambda: len(leader.meter.ends) == 2)
        refused(leader.driver.one(leader.acquiring(BLOB)), Reason.RESOURCE_BEING_CLEANED)


async def test_i13_any_deleted_step_counts_as_deleted(database, plain):
    await database.write(42, 0)
    rows = database.made_handler(statements={"upload": database.statement(FENCED, observe=OBSERVE)})
    async with leader_with(rows=rows, blobs=plain.made_handler("none")) as leader:
        leader.use(UPLOAD, ("blobs", {"key": "never-written"}))
        await leader.until_over()
    assert leader.meter.ends == [AttemptEnd.DONE, AttemptEnd.ALREADY_GONE]
    cleaned = leader.machine.cleanup_counts("default")
    assert (cleaned.deleted, cleaned.already_gone) == (1, 0)

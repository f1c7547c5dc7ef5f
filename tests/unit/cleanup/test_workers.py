"""The leader's side of workers, against a real machine."""

import asyncio

import pytest

from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.cleanup.scheduling import VALID_S
from garbagetruck.cluster.cleanup.workers.handler import WorkerHandler
from garbagetruck.cluster.cleanup.workers.roster import ABSENT_AFTER_S, CONTESTED_S, OVERTAKEN_S
from garbagetruck.cluster.errors import NotLeader
from garbagetruck.cluster.gateway import WorkerRefused
from garbagetruck.cluster.handlers.interface import InvalidParametersError
from garbagetruck.cluster.handlers.settings import HandlerSettingsError, Rate
from garbagetruck.cluster.machine.records import CleanupOutcome, ResourceState
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, Reason
from garbagetruck.v1 import worker_pb2
from tests.support.integrity import restored
from tests.support.machine_driver import refused
from tests.unit.cleanup.workplace import ATTEMPT_S, HOST_A, HOST_B, workplace


@pytest.fixture
async def place():
    async with workplace() as built:
        yield built


def can_be_leased(place, name="p"):
    return isinstance(place.driver.one(place.driver.acquiring(name)), LeaseGranted)


def covering(*cleanups, name="w", namespaces=("*",)):
    return Grant(name, "worker", namespaces, cleanups=cleanups)


# -- Targets -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("path", ["cart:42", "a b/$(rm -rf ~);`x`|*?#%\\'\"", "a/-b", "..a/b..", "é"])
def test_path_stays_text(path):
    assert WorkerHandler({}, "carts").canonical_target({"path": path}) == f"worker:/carts/{path}"


@pytest.mark.parametrize("path", ["", "/a", "-rf", "..", "a/../b", "a/./b", "a//b", "a/", "a\nb", "a\0", "x" * 2_049])
def test_dangerous_path_is_refused(path):
    with pytest.raises(InvalidParametersError, match=r"^path: "):
        WorkerHandler({}, "carts").canonical_target({"path": path})


@pytest.mark.parametrize(
    ("per_host", "parameters", "key"),
    [
        (False, {"path": "a", "host": HOST_A}, "host"),
        (False, {"path": "a", "database": "2"}, "database"),
        (True, {"path": "a"}, "host"),
        (True, {"path": "a", "host": "web-3"}, "host"),
        (True, {"path": ".garbagetruck-host", "host": HOST_A}, "path"),
    ],
)
def test_parameters_must_fit_the_handler(per_host, parameters, key):
    with pytest.raises(InvalidParametersError, match=f"^{key}: "):
        WorkerHandler({"per_host": per_host}, "h").canonical_target(parameters)


@pytest.mark.parametrize("options", [{"per_host": "yes"}, {"absent_max": "0s"}, {"root": "/srv"}])
def test_bad_option_is_refused(options):
    with pytest.raises(HandlerSettingsError, match=next(iter(options))):
        WorkerHandler(options, "h")


# -- One attempt -------------------------------------------------------------------------------------------------------


async def test_nothing_is_claimed_or_permitted_while_observing(place):
    worker = await place.join()
    place.orphan()
    looking = await worker.take()
    assert (looking.kind, looking.path, place.find("p").claim) == (worker_pb2.TASK_KIND_OBSERVE, "p", None)
    assert worker.begin(looking) == 0, "observing permits no deletion"


@pytest.mark.parametrize(
    ("outcome", "told"), [("DONE", CleanupOutcome.DELETED), ("ALREADY_GONE", CleanupOutcome.ALREADY_GONE)]
)
async def test_i13_worker_answer_decides_outcome(place, outcome, told):
    worker = await place.join()
    place.orphan()
    task = await worker.observe("etag-7")
    assert (task.identity, task.fencing_token) == ("etag-7", place.find("p").claim.token)
    assert (ATTEMPT_S - 1) * 1_000 < worker.begin(task) < ATTEMPT_S * 1_000
    worker.answer(task, outcome)
    await place.turns()
    assert place.find("p").outcome is told


async def test_i13_done_without_begin_is_a_failure(place):
    worker = await place.join()
    place.orphan()
    worker.answer(await worker.observe(), "DONE")
    await place.turns()
    assert "had not begun" in place.find("p").last_error


@pytest.mark.parametrize("outcome", ["UNSPECIFIED", "OBSERVED", "FAILED"])
async def test_i13_any_other_answer_is_a_failure(place, outcome):
    worker = await place.join()
    place.orphan()
    await worker.clean(outcome, reason="a\n\x1b[2J" + "x" * 5_000, retry_after_ms=-(2**63))
    await place.turns()
    assert place.find("p").failures == 1
    assert place.find("p").last_error.startswith("worker w: a  [2Jxxx")


async def test_accepted_teardown_is_asked_again(place):
    worker = await place.join()
    place.orphan()
    first = await worker.clean("ACCEPTED", retry_after_ms=2_000)
    await place.pass_s(2.5)
    assert not can_be_leased(place)
    second = await worker.clean("ALREADY_GONE")
    await place.turns()
    assert (second.idempotency_key, place.find("p").outcome) == (first.idempotency_key, CleanupOutcome.DELETED)


@pytest.mark.parametrize("claimed", [False, True])
@pytest.mark.parametrize("outcome", ["NOT_YET", "NOT_STARTED"])
async def test_untouched_resource_can_be_leased(place, outcome, claimed):
    worker = await place.join()
    place.orphan()
    task = await (worker.observe() if claimed else worker.take())
    if claimed:
        assert worker.begin(task)
    worker.answer(task, outcome)
    await place.turns()
    assert place.find("p").failures == 0
    assert can_be_leased(place)


async def test_worker_can_keep(place):
    worker = await place.join()
    place.orphan()
    worker.answer(await worker.take(), "KEEP", reason="paid")
    await place.turns()
    assert place.machine.is_kept("worker:/carts/p")


async def test_i1_lease_during_observation_wins(place):
    worker = await place.join()
    place.orphan()
    looking = await worker.take()
    assert can_be_leased(place)
    worker.answer(looking, "OBSERVED")
    assert await worker.poll() == []


@pytest.mark.parametrize(
    ("limits", "is_blocked"), [({}, True), ({"embargo_after_success": False}, True), ({"embargo_ms": 0}, False)]
)
async def test_i14_cached_name_is_blocked_for_a_minute_after_the_deadline(limits, is_blocked):
    async with workplace(**limits) as place:
        worker = await place.join(fences=True)
        place.orphan()
        worker.answer(await worker.take(), "OBSERVED", identity="v1", is_cached=True)
        task = await worker.take()
        assert worker.begin(task) > 0
        worker.answer(task, "DONE")
        await place.until_over("p")
        place.ledger.advance((ATTEMPT_S + 59) * 1_000)
        assert can_be_leased(place) is not is_blocked
        place.ledger.advance(3_000)
        assert can_be_leased(place)


@pytest.mark.parametrize("fences", [False, True])
async def test_embargo_follows_unless_the_worker_fences(place, fences):
    worker = await place.join(fences=fences)
    place.orphan()
    await worker.clean()
    await place.turns()
    if fences:
        assert can_be_leased(place)
    else:
        refused(place.driver.one(place.driver.acquiring("p")), Reason.RESOURCE_BEING_CLEANED)


# -- Lost messages, and workers that vanish ----------------------------------------------------------------------------


async def test_lost_task_is_resent_until_begun(place):
    worker = await place.join()
    place.orphan()
    task = await worker.observe()
    assert await worker.poll() == []
    assert await worker.poll(held=[]) == [task]
    assert worker.begin(task)
    assert worker.begin(task), "the answer to the first Begin may have been lost"
    assert await worker.poll(held=[]) == []


async def test_answer_that_overtakes_a_poll_frees_its_slot(place):
    worker = await place.join()
    place.orphan("first")
    task = await worker.clean()
    place.orphan("second")
    assert [each.path for each in await worker.poll(held=[task.id])] == ["second"]


async def test_answered_task_still_running_keeps_slot(place):
    worker = await place.join()
    place.orphan()
    hanging = await worker.take()
    worker.answer(hanging, "NOT_YET", retry_after_ms=60_000)
    await place.pass_s(OVERTAKEN_S + 0.5)
    await worker.poll(held=[hanging.id])
    place.orphan("second")
    assert await worker.poll(held=[hanging.id]) == []
    worker.answer(hanging, "FAILED")
    assert (await worker.take()).path == "second"


@pytest.mark.parametrize("claimed", [False, True])
async def test_worker_lost_before_begin_costs_no_attempt(place, claimed):
    worker = await place.join()
    place.orphan()
    task = await (worker.observe() if claimed else worker.take())
    await place.pass_s(ABSENT_AFTER_S + 0.5)
    assert (place.find("p").claims, place.find("p").failures) == (claimed, 0)
    assert worker.begin(task) == 0
    assert can_be_leased(place)


@pytest.mark.parametrize("claimed", [False, True])
async def test_ignored_task_costs_no_attempt(place, claimed):
    worker = await place.join()
    place.orphan()
    await (worker.observe() if claimed else worker.take())
    worker.stay()
    await place.pass_s(60)
    assert (place.find("p").claims, place.find("p").failures) == (claimed, 0)
    assert place.facts().waiting_for_worker == 1, "a worker that is full of overdue tasks is of no use"


async def test_stall_before_begin_costs_no_attempt(place):
    worker = await place.join()
    place.orphan()
    await worker.observe()
    asyncio.get_running_loop().advance(ATTEMPT_S + 0.5)
    await place.turns()
    assert (place.find("p").state, place.find("p").failures) == (ResourceState.DUE, 0)
    assert can_be_leased(place)


async def test_disconnect_after_begin_fails_at_deadline(place):
    worker = await place.join()
    place.orphan()
    remaining_s = worker.begin(await worker.observe()) / 1_000
    await place.pass_s(remaining_s - 1)
    assert (place.facts().worker_count, place.find("p").state) == (0, ResourceState.CLAIMED)
    await place.pass_s(1.5, step_s=0.02)
    assert place.find("p").last_error.startswith("worker w: no answer within")
    assert not can_be_leased(place)


async def test_answer_counts_after_a_disconnect(place):
    worker = await place.join()
    place.orphan()
    worker.begin(task := await worker.observe())
    await place.pass_s(10)
    worker.answer(task, "DONE")
    await place.turns()
    assert place.find("p").outcome is CleanupOutcome.DELETED


async def test_leaving_worker_hands_its_task_over_at_once(place):
    first = await place.join()
    place.orphan()
    await first.take()
    second = await place.join()
    await first.poll(concurrency=0)
    assert (await second.take()).path == "p"


async def test_i8_no_begin_without_proven_leadership(place):
    worker = await place.join()
    place.orphan()
    task = await worker.observe()
    place.ledger.is_leading = lambda: False
    assert worker.begin(task) == 0


async def test_i8_lost_leadership_ends_polls_and_tasks(place):
    worker = await place.join()
    place.orphan()
    task = await worker.observe()
    polling = asyncio.create_task(worker.poll(10))
    await place.turns()
    place.executor.stopped_leading(1)
    with pytest.raises(NotLeader):
        await polling
    place.executor.started_leading(2)
    assert worker.begin(task) == 0


# -- Sending ahead -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("duration_us", "observe_us", "sizes"),
    [
        (100, 0, [2, 4, 8, 16]),
        (90_000, 0, [2, 4, 6, 6]),
        (300_000, 0, [2, 2, 2, 2]),
        (100, 300_000, [2, 2, 2, 2]),
        (0, 0, [2, 2, 2, 2]),
    ],
)
async def test_prefetch_grows_with_worker_speed(place, duration_us, observe_us, sizes):
    worker = await place.join(concurrency=2)
    worker.observe_us = observe_us
    place.orphans(30)
    assert await worker.rounds(4, duration_us=duration_us) == sizes
    assert worker.observed == sum(sizes)


@pytest.mark.parametrize("outcome", ["FAILED", "NOT_STARTED"])
async def test_failed_or_returned_task_resets_prefetch(place, outcome):
    worker = await place.join(HOST_A)
    place.orphans(30, HOST_A)
    assert await worker.rounds(3) == [1, 2, 4]
    assert await worker.rounds(2, outcome) == [8, 1]


async def test_only_recently_active_worker_skips_observe(place):
    worker = await place.join(observes_nothing=True)
    place.orphans(15)
    await worker.rounds(2)
    worker.observed = 0
    assert (await worker.rounds(2), worker.observed) == ([4, 8], 0)
    await place.pass_s(VALID_S + 0.5)
    place.orphans(5, prefix="later")
    await place.turns()
    assert (await worker.take()).kind == worker_pb2.TASK_KIND_OBSERVE
    assert not any(place.find(f"later{number}").claims for number in range(5))


async def test_lost_prefetched_tasks_cost_no_attempt(place):
    worker = await place.join(observes_nothing=True)
    place.orphans(15)
    await worker.rounds(3)
    ahead = await worker.batch()
    await place.pass_s(ABSENT_AFTER_S + 0.5)
    assert [(place.find(each.path).claims, place.find(each.path).failures) for each in ahead] == [(1, 0)] * 8
    assert all(can_be_leased(place, each.path) for each in ahead)


async def test_no_prefetch_while_another_worker_is_idle(place):
    quick = await place.join()
    place.orphans(7)
    await quick.rounds(3)
    idle = await place.join(concurrency=4)
    place.orphans(6, prefix="more")
    assert (len(await quick.batch()), len(await idle.batch())) == (2, 4)


async def test_prefetch_leaves_half_of_slots_free():
    async with workplace(slots_max=8) as place:
        quick = await place.join()
        place.orphans(30)
        assert await quick.rounds(4) == [1, 2, 4, 4]
        assert len(await quick.batch()) == 4
        assert len(await (await place.join(concurrency=8)).batch()) == 4


async def test_fast_host_leaves_half_of_slots_to_others(place, monkeypatch):
    monkeypatch.setattr("garbagetruck.cluster.cleanup.workers.dispatch.SLOTS_MAX", 8)
    first, second = await place.join(HOST_A), await place.join(HOST_B)
    place.orphans(3, HOST_B, "b")
    await second.rounds(2)
    place.orphans(20, HOST_A, "a")
    await first.rounds(2)
    assert len(await first.batch()) == 4
    place.orphans(3, HOST_B, "more")
    assert len(await second.batch()) == 1


# -- Grants ------------------------------------------------------------------------------------------------------------


async def test_task_belongs_to_one_worker_of_one_grant(place):
    worker = await place.join(grant=covering("*"))
    place.orphan()
    task = await worker.observe()
    other, namesake = await place.join(grant=covering("*")), await place.join(grant=covering("*", name="x"))
    namesake.id = worker.id
    assert (other.begin(task), namesake.begin(task)) == (0, 0)
    assert worker.begin(task)
    for each in other, namesake:
        each.answer(task, "DONE")
    await place.turns()
    assert place.find("p").state is ResourceState.CLAIMED


async def test_worker_sees_only_what_its_grant_covers(place):
    worker = await place.join(grant=covering("worker:/carts/eu/"))
    place.orphan("us/1")
    place.orphan("eu/1")
    assert (await worker.clean()).path == "eu/1"
    assert await worker.poll() == []
    assert place.find("us/1").claims == 0
    assert can_be_leased(place, "us/1")


async def test_other_namespace_waits_for_its_own_worker(place):
    worker = await place.join(grant=covering("*", namespaces=("other",)))
    place.orphan()
    revision = place.find("p").revision
    assert await worker.poll() == []
    assert (place.facts().waiting_for_worker, place.find("p").revision) == (1, revision)


async def test_narrowed_grant_neither_begins_nor_answers(place):
    worker = await place.join(grant=covering("*"))
    place.orphan()
    task = await worker.observe()
    assert worker.begin(task)
    worker.grant = covering("worker:/carts/eu/")
    assert worker.begin(task) == 0
    worker.answer(task, "DONE")
    await place.turns()
    assert place.find("p").state is ResourceState.CLAIMED


@pytest.mark.parametrize(
    ("offer", "reason"),
    [
        ({"handler": "crats"}, "UNKNOWN_HANDLER"),
        ({"handler": "scratch"}, "INVALID_ARGUMENT"),
        ({"host": HOST_A, "handler": "carts"}, "INVALID_ARGUMENT"),
    ],
)
async def test_worker_must_fit_its_handler(place, offer, reason):
    with pytest.raises(WorkerRefused) as caught:
        await place.join(**offer)
    assert caught.value.reason == reason


# -- Hosts -------------------------------------------------------------------------------------------------------------


async def test_absent_host_waits_without_log_entries(place):
    for number in range(50):
        place.orphan(f"a{number}", HOST_A)
    place.orphan("b", HOST_B)
    revisions = [place.find(f"a{number}").revision for number in range(50)]
    assert (await (await place.join(HOST_B)).clean()).path == "b"
    await place.pass_s(60)
    assert [place.find(f"a{number}").revision for number in range(50)] == revisions
    facts = place.facts("scratch")
    assert (facts.waiting_for_worker, [(each.host, each.waiting) for each in facts.absent_hosts]) == (
        50,
        [(HOST_A, 50)],
    )
    assert (await (await place.join(HOST_A)).clean()).path == "a0"


async def test_hung_host_blocks_no_other_host(place):
    hanging, sound = await place.join(HOST_A, concurrency=100), await place.join(HOST_B)
    for number in range(150):
        place.orphan(f"a{number}", HOST_A)
    assert len(await hanging.poll()) == 100
    place.orphan("b", HOST_B)
    assert (await sound.clean()).path == "b"


async def test_slots_bound_each_host():
    async with workplace(slots_max=2) as place:
        workers = [await place.join(host, concurrency=8) for host in (HOST_A, HOST_B)]
        for number in range(10):
            place.orphan(str(number), (HOST_A, HOST_B)[number % 2])
        await place.turns()
        assert [len(await each.poll()) for each in workers] == [2, 2]


async def test_hosts_share_a_rate_in_turn():
    async with workplace(rate=Rate(1, 1_000, 1)) as place:
        workers = [await place.join(host, concurrency=8) for host in (HOST_A, HOST_B)]
        for number in range(10):
            place.orphan(str(number), HOST_A if number < 9 else HOST_B)
        await place.pass_s(1.5)
        assert [len(await each.poll()) for each in workers] == [1, 1]


@pytest.mark.parametrize("host", ["", HOST_A])
async def test_only_a_shared_handler_gets_a_breaker(place, host):
    worker = await place.join(host)
    for number in range(10):
        place.orphan(str(number), host)
        await worker.clean("FAILED")
    await place.turns()
    assert place.facts("scratch" if host else "carts").breaker_open == (not host)


async def test_host_dying_mid_task_opens_no_breaker(place):
    worker = await place.join(HOST_A, concurrency=12)
    for number in range(12):
        place.orphan(str(number), HOST_A)
    await place.turns()
    for task in await worker.poll():
        worker.answer(task, "OBSERVED")
    await place.turns()
    assert all(map(worker.begin, await worker.poll()))
    await place.pass_s(ATTEMPT_S + 1, step_s=1)
    assert [place.find(str(number)).failures for number in range(12)] == [1] * 12
    assert not place.facts("scratch").breaker_open


async def test_duplicate_host_id_stops_both_workers(place):
    original = await place.join(HOST_A)
    place.orphan("p", HOST_A)
    task = await original.observe()
    with pytest.raises(WorkerRefused) as caught:
        await place.join(HOST_A, machine="clone")
    assert caught.value.reason == "HOST_IN_USE"
    assert original.begin(task) == 0
    original.held = []
    original.stay()
    await place.pass_s(CONTESTED_S - 1)
    assert original.held == []
    await place.pass_s(2)
    assert len(original.held) == 1


async def test_rebooted_host_rejoins_after_absence(place):
    await place.join(HOST_A)
    await place.pass_s(ABSENT_AFTER_S + 0.5)
    place.orphan("p", HOST_A)
    assert (await (await place.join(HOST_A, machine="rebooted")).clean()).path == "p"


@pytest.mark.parametrize(("host", "named"), [(HOST_A, f"the host {HOST_A}"), ("", "the handler carts")])
async def test_i4_long_absence_makes_dead_letters(host, named):
    async with workplace(absent_max="1m") as place:
        for number in range(40):
            place.orphan(str(number), host)
        await place.pass_s(59)
        place.orphan("young", host)
        assert place.machine.usage("default").dead_letters == 0
        await place.pass_s(35)
        assert place.machine.usage("default").dead_letters == 40
        assert f"the cleanup has waited 1m, and no worker of {named} is available" in place.find("0").last_error
        assert place.find("young").state is ResourceState.DUE
        assert can_be_leased(place, "0")


async def test_i4_backlog_of_one_host_delays_no_dead_letter_of_another():
    """Here a rate is the scarce thing. While calls arrive, the small step is."""
    async with workplace(absent_max="1m", rate=Rate(1, 1_000, 1)) as place:
        place.orphan("p", HOST_A)
        await place.pass_s(85)
        place.orphans(30, HOST_B, "b")
        (await place.join(HOST_B, concurrency=30)).stay()
        await place.pass_s(9)
        assert place.find("p").state is ResourceState.DEAD_LETTER


async def test_new_leader_waits_for_absent_workers():
    async with workplace(absent_max="1m") as place:
        place.orphan("p", HOST_A)
        place.ledger.advance(3_600_000)
        await place.pass_s(10)
        assert (await (await place.join(HOST_A)).clean()).path == "p"


async def test_snapshot_keeps_per_host_cleanup_order(place):
    for path, host in ("z", HOST_A), ("y", HOST_B), ("x", HOST_A):
        place.orphan(path, host)
    machine = restored(place.machine)
    assert [each.name for each in machine.claimable_by_namespace("scratch", HOST_A)["default"]] == ["z", "x"]
    assert (machine.claimable_by_namespace("scratch"), machine.ready_counts_by_host("scratch")) == (
        {},
        {HOST_A: 2, HOST_B: 1},
    )

"""The commit queue: one batch of everything that waits, stamped once, two in flight, exact about failures."""

import asyncio
from unittest import mock

import pytest

from garbagetruck.cluster.config.settings import QueueSection
from garbagetruck.cluster.errors import FeatureNotEnabled, NotLeader, NotSealed, OutcomeUnknown, Overloaded, StorageLow
from garbagetruck.cluster.machine.machine import Applied
from garbagetruck.cluster.machine.records.codec import encode_batch, encode_operations
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import Batch, EnterEpoch, NoteDigest, RenewLeases
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, LeasesRenewed
from garbagetruck.cluster.raft.settings import PROPOSAL_BYTES_MAX
from garbagetruck.cluster.replication import commit_queue
from tests.unit.replication.rig import Rig, acquire, renew, turns


async def held_rig(bounds: QueueSection | None = None) -> Rig:
    """A leader whose proposals wait for the test to commit them."""
    rig = Rig(automatic=False, bounds=bounds)
    await rig.start()
    await rig.lead()
    return rig


def submit(rig: Rig, *numbers: int, timeout_s: float = 5.0) -> asyncio.Task[tuple[object, ...]]:
    async def run() -> tuple[object, ...]:
        return await rig.queue.submit([acquire(number) for number in numbers], timeout_s=timeout_s)

    return asyncio.get_running_loop().create_task(run())


async def test_waiting_calls_share_one_batch(rig: Rig) -> None:
    await rig.lead()
    before = len(rig.log.history)
    answers = await asyncio.gather(*(submit(rig, number) for number in range(50)))
    batches = [batch for batch in rig.log.batches()[before:] if batch.operations]
    assert len(batches) == 1
    assert [answer[0].lease.id for answer in answers if isinstance(answer[0], LeaseGranted)] == [
        f"lease-{number}" for number in range(50)
    ]


async def test_at_most_two_batches_are_in_flight() -> None:
    rig = await held_rig()
    tasks = []
    for number in range(6):
        tasks.append(submit(rig, number))
        await turns()
    assert len(rig.log.proposed) == rig.queue.batches_in_flight == 2
    assert rig.queue.waiting_operations == 4
    rig.log.commit(1)
    await turns()
    assert rig.queue.batches_in_flight == 2
    assert rig.queue.waiting_operations == 0, "what gathered left together"
    rig.log.commit()
    await asyncio.gather(*tasks)
    await rig.stop()


async def test_batch_is_stamped_when_sealed() -> None:
    rig = await held_rig()
    clock_ms = rig.clock.now_ms()
    task = submit(rig, 1)
    await asyncio.sleep(0)  # it has entered, and its batch leaves at the loop's next turn
    assert not rig.log.proposed
    rig.monotonic.advance_ms(100)
    await turns(2)
    rig.log.commit()
    await task
    assert rig.log.batches()[-1].at_ms - clock_ms in (99, 100)
    await rig.stop()


async def test_large_group_spans_bounded_batches() -> None:
    rig = await held_rig(QueueSection(batch_operations_max=10))
    task = submit(rig, *range(25))
    for _ in range(3):
        await turns()
        rig.log.commit()
    outcomes = await task
    assert len(outcomes) == 25
    assert all(isinstance(outcome, LeaseGranted) for outcome in outcomes)
    sizes = [len(batch.operations) for batch in rig.log.batches() if batch.operations]
    assert sizes == [1, 10, 10, 5]
    await rig.stop()


async def test_a_batch_is_bounded_in_bytes() -> None:
    rig = await held_rig(QueueSection(batch_bytes_max=65_536))
    ids = [f"{number:026d}" for number in range(1_000)]
    tasks = [asyncio.create_task(rig.queue.submit((renew(ids),), timeout_s=20)) for _ in range(6)]
    await turns()
    assert [len(payload) <= 65_536 for payload in rig.log.proposed] == [True, True]
    while not all(task.done() for task in tasks):
        rig.log.commit()
        await turns()
    await asyncio.gather(*tasks)
    await rig.stop()


async def test_batch_fits_log_proposal_limit() -> None:
    rig = await held_rig()
    groups = [renew(["x" * 40_000]) for _ in range(26)]
    left = QueueSection().batch_bytes_max - len(encode_operations((*groups, renew(["x" * 300]))))
    group = (*groups, renew(["x" * (300 + left)]))
    task = asyncio.create_task(rig.queue.submit(group, timeout_s=20))
    while not task.done():
        await turns()
        assert all(len(payload) <= PROPOSAL_BYTES_MAX for payload in rig.log.proposed)
        rig.log.commit()
    assert len(await task) == len(group)
    await rig.stop()


async def test_renewals_and_small_calls_overtake_bulk_work() -> None:
    rig = await held_rig()
    bulk = [submit(rig, *range(first, first + 1_000), timeout_s=60) for first in (0, 1_000, 2_000)]
    await turns()
    renewal = asyncio.create_task(rig.queue.submit((renew(["lease-1"]),), timeout_s=60))
    small = submit(rig, -1, timeout_s=60)

    assert rig.queue.batches_in_flight == 1, "a full batch travels alone"
    for _ in range(3):  # the one in flight, and one turn of each lane
        await turns()
        rig.log.commit(1)
    await turns()

    assert (renewal.done(), small.done(), bulk[1].done()) == (True, True, False)
    for each in bulk:
        each.cancel()
    await rig.stop()


async def test_renewal_flood_does_not_starve_other_calls() -> None:
    rig = await held_rig(QueueSection(batch_operations_max=1))
    flood = [asyncio.create_task(rig.queue.submit((renew(["x"]),), timeout_s=60)) for _ in range(50)]
    other = submit(rig, 1, timeout_s=60)
    await turns()
    rig.log.commit()

    await other

    assert sum(each.done() for each in flood) == 1
    for each in flood:
        each.cancel()
    await rig.stop()


async def test_batch_gathers_callers_under_load(rig, monkeypatch) -> None:
    monkeypatch.setattr(commit_queue, "GATHER_STEP_S", 60)
    await rig.lead()
    await submit(rig, 1)
    await asyncio.gather(submit(rig, 2), submit(rig, 3))  # a few callers wait for nobody
    await asyncio.gather(*(submit(rig, -number) for number in range(8)))

    first = submit(rig, 5)
    await turns()
    await asyncio.gather(first, submit(rig, *range(6, 261)))

    assert [len(each.operations) for each in rig.log.batches() if each.operations][-4:] == [1, 2, 8, 256]


@pytest.mark.parametrize(("late_s", "steps"), [(1, 6), (-61, 11)], ids=["on time", "late"])
async def test_busy_loop_gathers_longer(rig, monkeypatch, late_s, steps) -> None:
    monkeypatch.setattr(commit_queue, "GATHER_STEP_S", 60)
    monkeypatch.setattr(commit_queue, "LATE_S", late_s)
    await rig.lead()
    with mock.patch.object(loop := asyncio.get_running_loop(), "call_later", wraps=loop.call_later) as call_later:
        await asyncio.gather(*(submit(rig, -number) for number in range(8)))
        calls = []
        while not calls or not calls[0].done():
            calls.append(submit(rig, 1 + len(calls)))
            await turns()
            _, end_step, *arguments = [each.args for each in call_later.call_args_list if each.args[0] == 60][-1]
            end_step(*arguments)
            await turns()

    assert len([each for each in rig.log.batches() if each.operations][-1].operations) == steps


async def test_a_call_of_many_operations_ends_the_gathering(rig, monkeypatch) -> None:
    monkeypatch.setattr(commit_queue, "GATHER_STEP_S", 60)
    await rig.lead()
    await asyncio.gather(*(submit(rig, -number) for number in range(8)))

    await asyncio.gather(submit(rig, 1), submit(rig, *range(2, 18)))
    await submit(rig, 18)

    assert [len(each.operations) for each in rig.log.batches() if each.operations][-3:] == [8, 17, 1]


async def test_lone_caller_beside_bulk_calls_does_not_wait(rig, monkeypatch) -> None:
    monkeypatch.setattr(commit_queue, "GATHER_STEP_S", 60)
    await rig.lead()
    for first in range(0, 100 * (commit_queue.GATHER_TRIAL_BATCHES + 1), 100):
        await asyncio.gather(submit(rig, first), submit(rig, *range(first + 1, first + 17)))
        await submit(rig, first + 17)

    assert [len(each.operations) for each in rig.log.batches() if each.operations][-2:] == [17, 1]


async def test_bulk_work_pauses_only_if_renewals_arrive(rig):
    resting = []
    rig.call_after_pause = resting.append
    await rig.lead()
    await submit(rig, *range(600))
    await rig.queue.submit((renew(["lease-1"]),), timeout_s=20)
    assert not resting

    bulk = submit(rig, *range(600, 1_200))
    await asyncio.create_task(rig.queue.submit((renew(["lease-1"]),), timeout_s=20))
    await turns(50)
    assert rig.queue.waiting_operations == 600 - commit_queue.SLICE_ITEMS

    resting.pop()()
    assert len(await bulk) == 600


async def test_room_for_renewals_is_kept_under_overload() -> None:
    rig = await held_rig(QueueSection(operations_max=100, renewals_reserved=0.25))
    blocked = [submit(rig, -1)]
    await turns()
    blocked.append(submit(rig, -2))
    await turns()
    waiting = [submit(rig, number) for number in range(75)]
    await turns()
    assert rig.queue.waiting_operations == 75
    with pytest.raises(Overloaded):
        await rig.queue.submit((acquire(999),), timeout_s=20)
    renewals = [asyncio.create_task(rig.queue.submit((renew([f"lease-{n}"]),), timeout_s=20)) for n in range(25)]
    await turns()
    assert rig.queue.waiting_operations == 100
    with pytest.raises(Overloaded):
        await rig.queue.submit((renew(["lease-1"]),), timeout_s=20)
    for _ in range(3):
        rig.log.commit()
        await turns()
    await asyncio.gather(*blocked, *waiting)
    assert all(isinstance(outcome, LeasesRenewed) for (outcome,) in await asyncio.gather(*renewals))
    await rig.stop()


async def test_low_disk_refuses_acquires_but_not_renewals(rig: Rig) -> None:
    await rig.lead()
    await rig.queue.submit((acquire(1),), timeout_s=20)
    rig.low_on_space = frozenset({"n2"})
    with pytest.raises(StorageLow, match=r"the disk of n2 is almost full.*nothing was applied"):
        await rig.queue.submit((acquire(2),), timeout_s=20)
    (renewed,) = await rig.queue.submit((renew(["lease-1"]),), timeout_s=20)
    assert isinstance(renewed, LeasesRenewed)
    rig.low_on_space = frozenset()
    (granted,) = await rig.queue.submit((acquire(2),), timeout_s=20)
    assert isinstance(granted, LeaseGranted)


async def test_snapshot_catch_up_makes_outcome_unknown() -> None:
    rig = await held_rig()
    task = submit(rig, 1)
    await turns()
    rig.queue.close()
    rig.queue.fail_pending_after_snapshot()
    with pytest.raises(OutcomeUnknown, match="installed a snapshot"):
        await task
    await rig.stop()


async def test_i7_probe_is_refused_when_queue_is_full() -> None:
    rig = await held_rig(QueueSection(operations_max=100))
    first = [submit(rig, -1)]
    await turns()
    first.append(submit(rig, -2))
    await turns()
    filling = [asyncio.create_task(rig.queue.submit((renew(["x"]),), timeout_s=20)) for _ in range(100)]
    await turns()
    with pytest.raises(Overloaded):
        await rig.queue.probe()
    rig.log.commit()
    await turns()
    rig.log.commit()
    await asyncio.gather(*first, *filling)
    await rig.stop()


async def test_batches_go_one_at_a_time_while_the_sweep_is_behind():
    rig = await held_rig()
    in_flight = []
    for behind in (True, False):
        rig.queue.on_applied(Applied("other", 1, 1, (), sweep_behind=behind), 1)
        tasks = []
        for number in range(2):
            tasks.append(submit(rig, 2 * behind + number))
            await turns()
        in_flight.append(rig.queue.batches_in_flight)
        for _ in tasks:
            rig.log.commit()
            await turns()
        await asyncio.gather(*tasks)
    assert in_flight == [1, 2]
    await rig.stop()


async def test_i7_probe_waits_for_batch_in_flight() -> None:
    """With a batch in flight that the log does not commit, no renewal gets through, and no probe either."""
    rig = await held_rig()
    task = submit(rig, 1)
    await turns()
    probe = asyncio.create_task(rig.queue.probe())
    await turns()
    assert not probe.done()
    rig.log.commit()
    await task
    await probe
    await rig.queue.probe()  # nothing in flight: nothing to wait for
    await rig.stop()


async def test_timeout_before_sealing_applies_nothing() -> None:
    rig = await held_rig()
    sealed = [submit(rig, 1)]
    await turns()
    sealed.append(submit(rig, 2))
    await turns()
    with pytest.raises(NotSealed):
        await rig.queue.submit((acquire(3),), timeout_s=0.01)
    assert rig.queue.waiting_operations == 0
    rig.log.commit()
    await asyncio.gather(*sealed)
    rig.log.commit()
    assert rig.machine.lease("lease-3", 0) is None
    await rig.stop()


async def test_timeout_after_sealing_is_outcome_unknown() -> None:
    rig = await held_rig()
    with pytest.raises(OutcomeUnknown):
        await rig.queue.submit((acquire(1),), timeout_s=0.01)
    rig.log.commit()
    assert rig.machine.lease("lease-1", 0) is not None, "unknown is not failed"
    await rig.stop()


async def test_lost_leadership_fails_only_unsealed_calls() -> None:
    rig = await held_rig()
    tasks = []
    for number in range(3):
        tasks.append(submit(rig, number))
        await turns()
    rig.log.follow(2, "n2")
    await turns()
    with pytest.raises(NotLeader):
        await tasks[2]
    assert not tasks[0].done()
    assert not tasks[1].done()
    with pytest.raises(NotLeader):
        await rig.queue.submit((acquire(9),), timeout_s=20)
    for task in tasks[:2]:
        task.cancel()
    await rig.stop()


async def test_later_epoch_fails_unapplied_sealed_batch() -> None:
    rig = await held_rig()
    task = submit(rig, 1)
    await turns()
    rig.log.follow(2, "n2")
    await turns()
    assert not task.done()
    rig.log.commit_foreign(encode_batch(Batch(LEVEL_NEWEST, 2, 0, "other", 1, (EnterEpoch("n2"),))))
    await turns()
    with pytest.raises(NotLeader):
        await task
    await rig.stop()


async def test_sealed_batch_committed_by_next_leader_applies() -> None:
    rig = await held_rig()
    task = submit(rig, 1)
    await turns()
    payload = rig.log.proposed[0]
    rig.log.follow(2, "n2")
    rig.log.commit_foreign(payload)
    (outcome,) = await task
    assert isinstance(outcome, LeaseGranted)
    await rig.stop()


async def test_a_batch_of_a_foreign_epoch_changes_nothing() -> None:
    """What an old leader stamped never enters a new term."""
    rig = await held_rig()
    task = submit(rig, 1)
    await turns()
    payload = rig.log.proposed[0]
    rig.log.follow(2, "n2")
    rig.log.commit_foreign(encode_batch(Batch(LEVEL_NEWEST, 2, 0, "other", 1, (EnterEpoch("n2"),))))
    digest = rig.machine.digest()
    rig.log.commit_foreign(payload)
    with pytest.raises(NotLeader):
        await task
    assert rig.machine.digest() == digest
    await rig.stop()


async def test_batch_of_previous_run_answers_no_caller(rig: Rig) -> None:
    """A restarted process replays the batches of its previous run, which have the same sequences."""
    await rig.lead()
    former = Rig()
    assert former.proposer.id == rig.proposer.id, "the same seed draws the same name"
    other = encode_batch(Batch(LEVEL_NEWEST, 1, 0, "n1-0000000000000000", 2, (renew(["lease-1"]),)))
    rig.log.automatic = False
    task = submit(rig, 1)
    await turns()
    rig.log.commit_foreign(other)
    await turns()
    assert not task.done()
    rig.log.commit()
    assert isinstance((await task)[0], LeaseGranted)


async def test_cancel_withdraws_unsealed_operations() -> None:
    rig = await held_rig()
    sealed = [submit(rig, 1)]
    await turns()
    sealed.append(submit(rig, 2))
    await turns()
    task = submit(rig, 3)
    await turns()
    task.cancel()
    await turns()
    assert rig.queue.waiting_operations == 0
    rig.log.commit()
    await asyncio.gather(*sealed)
    assert not any(isinstance(each, RenewLeases) for batch in rig.log.batches() for each in batch.operations)
    assert rig.machine.lease("lease-3", 0) is None
    await rig.stop()


async def test_a_bug_while_sealing_ends_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """asyncio would log what a callback raises, and go on."""
    rig = await held_rig()
    monkeypatch.setattr(rig.proposer, "propose", None)
    task = submit(rig, 1)
    await turns()
    assert isinstance(rig.fatal.pop(), TypeError)
    task.cancel()
    await rig.stop()


async def test_stopped_log_raises_not_sealed() -> None:
    rig = await held_rig()
    rig.log.stopped = True
    with pytest.raises(NotSealed):
        await rig.queue.submit((acquire(1),), timeout_s=20)
    await rig.stop()


async def test_operation_above_level_never_enters_log() -> None:
    rig = Rig()
    await rig.start()
    await rig.lead()
    await rig.create()
    entries = len(rig.log.history)
    with pytest.raises(FeatureNotEnabled, match="n1 holds the cluster at feature level 1; nothing was applied"):
        await rig.queue.submit((renew(["lease-1"]), NoteDigest(32, 7)), timeout_s=20)
    await turns()
    assert len(rig.log.history) == entries
    await rig.stop()

"""A refusal by the storage means a later leader, or a later incarnation. Only the latter stops cleanups."""

import random
from collections.abc import Sequence
from dataclasses import dataclass, field

import pytest

from garbagetruck.cluster.backup.archiving.archiver import IncarnationKeeper, IncarnationNotReady, StorageConfirmation
from garbagetruck.cluster.errors import NotLeader
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import Quarantine
from garbagetruck.cluster.machine.records.operations import Operation, PauseCleanups
from garbagetruck.cluster.machine.records.outcomes import Outcome
from garbagetruck.cluster.machine.state import State
from garbagetruck.storage.errors import Fenced, IncarnationTaken
from garbagetruck.storage.memory import MemoryStorage, Vault
from garbagetruck.storage.records import Incarnation


@dataclass
class Queue:
    """Remembers what it was given, or has no leader."""

    leads: bool = True
    given: list[Operation] = field(default_factory=list)

    async def submit(self, operations: Sequence[Operation], *, timeout_s: float) -> Sequence[Outcome]:
        if not self.leads:
            raise NotLeader("not any more")
        self.given.extend(operations)
        return []


def life_of(queue: Queue, number: int = 2, *, is_restored: bool = False) -> IncarnationKeeper:
    state = State()
    machine = Machine(state)
    state.incarnation, state.incarnation_id = number, "own"
    state.quarantine = Quarantine(0) if is_restored else None
    storage = MemoryStorage(Vault(), "c")
    return IncarnationKeeper(
        node_id="n1",
        machine=machine,
        queue=queue,
        storage=storage,
        random=random.Random(1),
        now_ms=lambda: 0,
        confirmation=StorageConfirmation(0, lambda: 0),
    )


@pytest.mark.parametrize("error", [Fenced("no", incarnation=3), IncarnationTaken(2, 2), IncarnationTaken(2, 3)])
async def test_i10_other_incarnation_pauses_cleanups(
    error: Fenced | IncarnationTaken,
) -> None:
    queue = Queue()
    keeper = life_of(queue)
    told = await keeper.handle_refused_write(error)
    assert keeper.superseded
    (pausing,) = queue.given
    assert isinstance(pausing, PauseCleanups)
    assert told in pausing.reason


def test_incarnation_is_not_superseded_initially() -> None:
    assert not life_of(Queue()).superseded


async def test_i10_superseded_even_after_losing_leadership() -> None:
    keeper = life_of(Queue(leads=False))
    await keeper.handle_refused_write(Fenced("no", incarnation=3))
    assert keeper.superseded


@pytest.mark.parametrize(
    "error", [Fenced("no", incarnation=2, term=7), Fenced("no", incarnation=1), IncarnationTaken(2, 1)]
)
async def test_other_refusals_do_not_pause_cleanups(
    error: Fenced | IncarnationTaken,
) -> None:
    queue = Queue()
    keeper = life_of(queue)
    await keeper.handle_refused_write(error)
    assert (keeper.superseded, queue.given) == (False, [])


@pytest.mark.parametrize("number", [1, 2, 3])
async def test_i10_new_cluster_leaves_the_storage_of_another_alone(number: int) -> None:
    queue = Queue()
    keeper = life_of(queue, number)
    other = Incarnation(2, "other")
    await keeper.storage.incarnations.reserve(other, by="n1")
    with pytest.raises((IncarnationTaken, IncarnationNotReady)) as refused:
        await keeper.reserve()
    if isinstance(refused.value, IncarnationTaken):
        await keeper.handle_refused_write(refused.value)
    assert [each.incarnation for each in await keeper.storage.incarnations.list_reservations()] == [other]
    assert keeper.superseded
    (pausing,) = queue.given
    assert "the storage holds incarnation 2" in pausing.reason


@pytest.mark.parametrize("is_restored", [False, True])
async def test_cluster_reserves_its_own_storage_again_and_again(is_restored: bool) -> None:
    keeper = life_of(Queue(), is_restored=is_restored)
    if is_restored:
        await keeper.storage.incarnations.reserve(Incarnation(1, "before"), by="n1")
    assert await keeper.reserve() == await keeper.reserve() == Incarnation(2, "own")
    assert not keeper.superseded

"""A refusal by the storage means a later leader, or a later incarnation. Only the latter stops cleanups."""

import random
from collections.abc import Sequence
from dataclasses import dataclass, field

import pytest

from garbagetruck.cluster.backup.archiving.archiver import IncarnationKeeper, StorageConfirmation
from garbagetruck.cluster.errors import NotLeader
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.operations import Operation, PauseCleanups
from garbagetruck.cluster.machine.outcomes import Outcome
from garbagetruck.cluster.machine.state import State
from garbagetruck.storage.errors import Fenced, IncarnationTaken
from garbagetruck.storage.memory import MemoryStorage, Vault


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


def life_of(queue: Queue, number: int = 2) -> IncarnationKeeper:
    state = State()
    machine = Machine(state)
    state.incarnation, state.incarnation_id = number, "own"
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

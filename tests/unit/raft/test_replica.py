"""Callers of `confirm` on the main loop, who share rounds."""

import asyncio
import random
import threading
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from garbagetruck.cluster.raft.errors import NotLeader
from garbagetruck.cluster.raft.exchange import Confirm, Confirmed, HandOff, Request, Transfer, Transferred
from garbagetruck.cluster.raft.log import Confirmation, LogStatus, Role
from garbagetruck.cluster.raft.replica import Replica
from garbagetruck.cluster.raft.settings import Identity, RaftMember
from tests.support.waiting import eventually
from tests.unit.raft.stage import SETTINGS

MEMBERS = [RaftMember(f"n{i}", f"127.0.0.1:{7300 + i}") for i in (1, 2, 3)]
IDENTITY = Identity("c", "n1", "d")
LEADING = LogStatus(Role.LEADER, 4, "n1", 9, 9, 9, frozenset({"n2", "n3"}))


class IdleEngine:
    """Replaces the engine behind a replica, and records the requests."""

    def __init__(self, *, loop, hand_over, **_):
        self.requests: list[Request] = []
        self.submit, self.hand_over, self.loop = self.requests.append, hand_over, loop
        IdleEngine.latest = self

    async def run(self, _thread_factory, _network, on_open):
        on_open()
        self.hand_over(HandOff((), 9, LEADING, ()))
        await self.loop.ended

    def stop(self):
        self.loop.end()


class Silent:
    def on_restored(self, *_: object) -> None: ...
    def on_entries(self, *_: object) -> None: ...
    def on_status(self, *_: object) -> None: ...
    def on_fatal(self, error: BaseException) -> None:
        raise error


class TestTheReplicasRounds:
    @pytest.fixture
    async def leading(self, monkeypatch) -> AsyncIterator[tuple[Replica, IdleEngine]]:
        monkeypatch.setattr("garbagetruck.cluster.raft.replica.Engine", IdleEngine)
        replica = Replica(
            identity=IDENTITY,
            members=MEMBERS,
            founders=None,
            folder=Path("unused"),
            settings=SETTINGS,
            thread_factory=lambda target, name: threading.Thread(target=target, name=name, daemon=True),
            monotonic_ns=time.monotonic_ns,
            random=random.Random(1),
        )
        await replica.start(Silent())
        await eventually(lambda: replica.status == LEADING)
        yield replica, IdleEngine.latest
        await replica.stop()

    async def test_callers_that_come_during_a_round_share_the_next(self, leading: tuple[Replica, IdleEngine]) -> None:
        replica, engine = leading
        first = asyncio.create_task(replica.confirm())
        await asyncio.sleep(0)
        later = [asyncio.create_task(replica.confirm()) for _ in range(3)]
        await asyncio.sleep(0)
        assert engine.requests == [Confirm(1)]
        engine.hand_over(HandOff((), 9, None, [Confirmed(Confirmation(4, 9))]))
        assert await first == Confirmation(4, 9)
        assert not any(task.done() for task in later)
        assert engine.requests == [Confirm(1), Confirm(2)]
        engine.hand_over(HandOff((), 9, None, [Confirmed(Confirmation(4, 11))]))
        assert await asyncio.gather(*later) == [Confirmation(4, 11)] * 3
        assert engine.requests == [Confirm(1), Confirm(2)]

    async def test_shared_round_announces_the_commit_if_one_caller_asks(self, leading) -> None:
        replica, engine = leading
        calls = []
        for round_asks in ([False], [False, True, False], [False]):
            calls += [asyncio.create_task(replica.confirm(announce_commit=asks)) for asks in round_asks]
            await asyncio.sleep(0)
            if len(calls) > 1:
                engine.hand_over(HandOff((), 9, None, [Confirmed(Confirmation(4, 9))]))
                await asyncio.sleep(0)
        engine.hand_over(HandOff((), 9, None, [Confirmed(Confirmation(4, 9))]))
        await asyncio.gather(*calls)
        assert engine.requests == [Confirm(1), Confirm(2, announce_commit=True), Confirm(3)]

    async def test_a_caller_that_gives_up_disturbs_no_other(self, leading: tuple[Replica, IdleEngine]) -> None:
        replica, engine = leading
        one, other = (asyncio.create_task(replica.confirm()) for _ in range(2))
        await asyncio.sleep(0)
        one.cancel()
        engine.hand_over(HandOff((), 9, None, [Confirmed(Confirmation(4, 9))]))
        engine.hand_over(HandOff((), 9, None, [Confirmed(Confirmation(4, 9))]))
        assert await other == Confirmation(4, 9)
        with pytest.raises(asyncio.CancelledError):
            await one

    async def test_lost_leadership_fails_round_with_new_leader(self, leading: tuple[Replica, IdleEngine]) -> None:
        replica, engine = leading
        caller = asyncio.create_task(replica.confirm())
        await asyncio.sleep(0)
        following = LogStatus(Role.FOLLOWER, 5, "n3", 9, 9, 9, frozenset())
        engine.hand_over(HandOff((), 9, following, [Confirmed(None)]))
        with pytest.raises(NotLeader) as raised:
            await caller
        assert raised.value.leader == "n3"

    async def test_concurrent_transfer_calls_share_outcome(self, leading: tuple[Replica, IdleEngine]) -> None:
        replica, engine = leading
        both = [asyncio.create_task(replica.transfer_leadership("n2")) for _ in range(2)]
        await asyncio.sleep(0)
        assert engine.requests == [Transfer("n2")]
        engine.hand_over(HandOff((), 9, None, [Transferred(done=True)]))
        assert await asyncio.gather(*both) == [True, True]

    async def test_a_query_whose_caller_was_cancelled_is_skipped(self, leading):
        """Answering a cancelled future would end the node."""
        replica, engine = leading
        cancelled, passed = threading.Event(), threading.Event()
        engine.loop.call_soon_threadsafe(cancelled.wait)
        reading = asyncio.create_task(replica.cursor.read(1))
        await asyncio.sleep(0)
        reading.cancel()
        await asyncio.wait({reading})
        cancelled.set()
        engine.loop.call_soon_threadsafe(passed.set)
        await eventually(passed.is_set)

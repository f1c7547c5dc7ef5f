"""Races of `erase` with one call of a program. Each race has its own files, and each write has its own content.

A race returns which side came first. It fails if a content can be found after it was called erased, if an open block
loses its file, or if a call is granted while an erasure stands.
"""

import asyncio
import secrets
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass

import pytest

from garbagetruck.client import CleanupConflict, NotErased
from tests.cluster_fixtures.local import PATIENCE_S
from tests.end_to_end.erasing.racing_programs import CallFailed
from tests.end_to_end.erasing.racing_stores import Root
from tests.support.waiting import eventually

PROGRAM_FIRST, ERASURE_FIRST = "the program came first", "the erasure came first"
TOO_LATE = "the program came after the erasure had ended"
LEADS_S = (0.003, 0.03, 0.2)
"""How far a race misses its aim, at most."""
WORK_S = (0.0, 0.1, 0.6)
"""How long a block stays open. An erasure that ignored it would need less than the longest."""
BRIEF_S = 1.0
"""The timeout of an erasure that is stuck."""
SHORT_TIMER_S = 1
LONG_TIMER_S = 7_200
REASON = "a race"


@dataclass
class Block:
    number: int
    location: str
    token: int
    content: str | None = None
    """What the block must still find at its end. None if `keep_as` may have renamed the file."""


class Race:
    def __init__(self, truck, program, store, number, chance, aim_s):
        """`aim_s` is about how much later than the erasure the program begins."""
        self._truck = truck
        self._program = program
        self._store = store
        self._chance = chance
        self._aim_s = aim_s
        self._prefix = f"{number}-"
        self._named = f"{store.folder}/{number}-named"
        self._written = []
        self.erased = set()
        """The contents that were called erased."""

    # -- Leases -------------------------------------------------------------------------------------------------------

    async def long_timer(self):
        await self._write_under_long_timer()

        async def acquire():
            token = await self._acquire_long_timer(self._named)
            return token, await self._find(self._written)

        erasure, granted = await self._race(self._erase(self._named), acquire())
        if granted is None:
            return ERASURE_FIRST
        token, found = granted
        if token < erasure.id:
            return PROGRAM_FIRST
        assert not found, f"a lease was granted while the erasure stood: {found}"
        return TOO_LATE

    async def use(self):
        await self._write_under_long_timer()
        return await self._race_with_block("use", self._named, self._named)

    async def temp_file(self):
        """The erasure meets the open block, the ordinary cleanup, or what that has left."""
        async with self._temp_file() as block:
            was_absent = False

            async def erase():
                nonlocal was_absent
                await asyncio.sleep(self._chance.choice((0, 1, 3)) * self._chance.random())
                was_absent = await self._is_absent(block.location)
                await self._erase(block.location)

            erasing = asyncio.ensure_future(erase())
            await self._work()
        await erasing
        return PROGRAM_FIRST if was_absent else ERASURE_FIRST

    # -- Tickets ------------------------------------------------------------------------------------------------------

    async def hand_over(self):
        async with self._temp_file() as block:
            erasing, ticket = await self._race_in_block(block, self._ask(block, "hand_over", "2h"))
            await self._work()
        await erasing
        if ticket is None:
            return ERASURE_FIRST
        with pytest.raises(CallFailed, match="GONE"):
            await self._program.call("begin", "use", ticket, {})
        return PROGRAM_FIRST

    async def use_ticket(self):
        async with self._temp_file() as block:
            ticket = await self._ask(block, "hand_over", "2h")
        return await self._race_with_block("use", ticket, block.location)

    # -- Keeps --------------------------------------------------------------------------------------------------------

    async def keep(self):
        async with self._temp_file() as block:
            erasing, is_kept = await self._race_in_block(block, self._ask(block, "keep"))
            await self._work()
        await erasing
        return PROGRAM_FIRST if is_kept else ERASURE_FIRST

    async def use_kept(self):
        """The block has no lease that its program sees, so only the file shows that the erasure has waited."""
        async with self._temp_file() as made:
            await self._ask(made, "keep")

        async def read():
            async with self._block("use", made.location) as block:
                block.content = made.content
                await self._work()
            return True

        _, has_read = await self._race(self._erase(made.location), read())
        return PROGRAM_FIRST if has_read else ERASURE_FIRST

    async def keep_as_over_it(self):
        """A new generation replaces a kept file. Unless it was there before `erase` was called, it may stay."""
        async with self._temp_file() as old:
            await self._keep_as(old, self._named)
        contents = [*self._written]

        async def erase():
            await self._erase(self._named, [*contents])

        async def replace():
            await self._keep_as(new, self._named)
            contents[:] = self._written
            return TOO_LATE if self.erased else PROGRAM_FIRST

        async with self._temp_file() as new:
            _, order = await self._race(erase(), replace())
        await self._erase(self._named if order else new.location)
        return order or ERASURE_FIRST

    async def keep_as_from_it(self):
        """If the file has got away under another name, the erasure must not succeed."""
        async with self._temp_file() as block:
            erasure, is_kept = await self._race(self._mark(block.location), self._keep_as(block, self._named))
            is_renamed = await self._is_absent(block.location)
        if not is_kept:
            await self._erase(block.location)
            return ERASURE_FIRST
        if not is_renamed:
            await self._erase(block.location, contents=[])
        elif erasure:
            await self._assert_gets_stuck(erasure)
        await self._erase(self._named)
        return PROGRAM_FIRST

    # -- Everything, while an open block makes the erasure wait ------------------------------------------------------

    async def after_the_mark(self):
        async with self._temp_file() as block:
            assert await self._mark(block.location)
            calls = {
                "acquire": lambda: self._acquire_long_timer(block.location),
                "use": lambda: self._program.call("begin", "use", block.location, {}),
                "hand_over": lambda: self._ask(block, "hand_over", "2h"),
                "keep": lambda: self._ask(block, "keep"),
            }
            if isinstance(self._store, Root):
                calls["keep_as"] = lambda: self._keep_as(block, self._named)
            for name in self._chance.sample([*calls], len(calls)):
                assert await _unless_refused(calls[name]()) is None, f"{name} was granted after the mark"
        await self._erase(block.location)
        return ERASURE_FIRST

    # -- Racing -------------------------------------------------------------------------------------------------------

    async def _race(self, erase, call):
        """Return both results. That of the call is None if the erasure has refused it."""
        erasing, result = await self._start_race(erase, call)
        return await erasing, result

    async def _race_in_block(self, block, call):
        """Return the erasure's task, which may wait for the block, and the call's result."""
        return await self._start_race(self._erase(block.location), call)

    async def _start_race(self, erase, call):
        lead_s = self._aim_s + self._chance.uniform(-1, 1) * self._chance.choice(LEADS_S)
        erasing = asyncio.ensure_future(self._after(-lead_s, erase))
        return erasing, await _unless_refused(self._after(lead_s, call))

    async def _race_with_block(self, call, named, location):
        """What a block writes before its end is erased, too."""

        async def work():
            async with self._block(call, named) as block:
                block.content = self._written[-1]
                await self._check_file_of(block)
                block.content = await self._write(location)
                await self._work()
            return block.token

        erasure, token = await self._race(self._erase(location), work())
        if token is None:
            return ERASURE_FIRST
        assert 0 < token < erasure.id, "a block began after the mark"
        return PROGRAM_FIRST

    @staticmethod
    async def _after(delay_s, call):
        with closing(call):
            await asyncio.sleep(delay_s)
            return await call

    # -- The eraser's steps -------------------------------------------------------------------------------------------

    async def _erase(self, location, contents=None):
        """Erase, and look for the contents, which by default are all that this race has written by then."""
        erasure = await self._truck.erase(location, reason=REASON, timeout=PATIENCE_S)
        contents = [*self._written] if contents is None else contents
        self.erased.update(contents)
        found = await self._find(contents)
        assert not found, f"{location} was called erased, but these are left: {found}"
        return erasure

    async def _mark(self, location):
        """Take only the first step of `erase`. Return None if `keep_as` has renamed the file."""
        erasing = self._truck.erasing
        deadline = erasing.start_deadline(PATIENCE_S)
        try:
            return await erasing.mark(await erasing.locate(location, deadline), REASON, deadline)
        except CleanupConflict as error:
            if "keep_as" not in error.message:
                raise
            return None

    async def _assert_gets_stuck(self, erasure):
        async def has_settled():
            return (await self._truck.resources.get(erasure.resource)).state in ("dead_letter", "cleaned")

        await eventually(has_settled, period_s=0.1)
        with pytest.raises(NotErased):
            await self._truck.erasing.wait(erasure, self._truck.erasing.start_deadline(BRIEF_S))

    async def _find(self, contents):
        found = await asyncio.to_thread(self._store.find_contents, self._prefix)
        return [found[each] for each in contents if each in found]

    async def _is_absent(self, location):
        return await asyncio.to_thread(self._store.read, location) is None

    # -- The program's steps ------------------------------------------------------------------------------------------

    async def _write(self, location):
        content = f"{self._prefix}{secrets.token_hex(8)}"
        await asyncio.to_thread(self._store.write, location, content)
        self._written.append(content)
        return content

    async def _write_under_long_timer(self):
        """Write two generations. The first is then in the trash, or is an old version."""
        await self._write(self._named)
        if isinstance(self._store, Root):
            await self._program.call("acquire", self._named, *self._store.cleanup_of(self._named), SHORT_TIMER_S)
            await eventually(lambda: self._is_cleaned(self._named), period_s=0.2)
        await self._acquire_long_timer(self._named)
        await self._write(self._named)
        assert len(await self._find(self._written)) == len(self._written), "the search misses a generation"

    async def _is_cleaned(self, name):
        return (await self._truck.resources.get(name)).state == "cleaned"

    async def _acquire_long_timer(self, location):
        return await self._program.call("acquire", location, *self._store.cleanup_of(location), LONG_TIMER_S)

    @asynccontextmanager
    async def _block(self, call, named, **options):
        entry = await self._program.call("begin", call, named, options)
        block = Block(entry["block"], entry["location"], entry["token"])
        yield block
        await self._check_file_of(block)
        await self._program.call("end", block.number)

    @asynccontextmanager
    async def _temp_file(self):
        async with self._block("temp_file", self._store.folder, prefix=self._prefix) as block:
            if not isinstance(self._store, Root):
                await self._write(block.location)
            block.content = await self._write(block.location)
            yield block

    async def _check_file_of(self, block):
        found = await asyncio.to_thread(self._store.read, block.location)
        assert block.content in (None, found), f"an open block has lost {block.location}"

    async def _ask(self, block, method, *arguments):
        """Return the method's result, or True if it has none."""
        return await self._program.call("ask", block.number, method, *arguments) or True

    async def _keep_as(self, block, location):
        await self._ask(block, "keep_as", location)
        block.content = None
        return True

    async def _work(self):
        await asyncio.sleep(self._chance.choice(WORK_S))


async def _unless_refused(call):
    """Return the call's result, or None if an erasure has refused it."""
    try:
        return await call
    except CallFailed as error:
        if "is being erased" not in str(error) and error.reason != "GONE":
            raise
        return None


IN_ANY_STORE = (Race.long_timer, Race.use, Race.temp_file, Race.hand_over, Race.use_ticket, Race.keep, Race.use_kept)
IN_A_ROOT = (Race.keep_as_over_it, Race.keep_as_from_it)

"""`Watch`, which follows the surveys, the orphans and the files for all races, and checks that no row dangles."""

import asyncio
from collections import Counter
from contextlib import suppress

from garbagetruck.client import GarbageTruckError, ResourceState
from tests.end_to_end.places.site import SurveyCounter

LOOK_EVERY_S = 0.25
SURVEYS_DANGLING_MAX = 3
"""The first survey may have begun before the deletion. The second finds it, and has acted once the third has ended."""


class Watch:
    def __init__(self, site, truck, rows):
        self._media = site.media
        self._truck = truck
        self._rows = rows
        self._surveys = SurveyCounter()
        self._looked = asyncio.Condition()
        self._term = None
        self._dangling_since = {}
        """For each row without a file, how many surveys had ended by then."""
        self.counts = Counter()
        self.files = set()
        self.tracked = {}
        self.erased = set()
        """The files whose erasure has succeeded."""
        self.erasing = set()

    @property
    def surveys(self):
        return self._surveys.count

    async def until(self, condition):
        async with self._looked:
            await self._looked.wait_for(condition)

    async def until_surveyed(self):
        """Wait for a survey that begins after this call. The look that is under way may have an older answer."""
        looks = self._surveys.looks + 2
        await self.until(lambda: self._surveys.looks >= looks)
        wanted = self.surveys + 2
        await self.until(lambda: self.surveys >= wanted)

    async def run(self):
        while True:
            with suppress(GarbageTruckError):  # there is no leader
                await self._look()
            async with self._looked:
                self._looked.notify_all()
            await asyncio.sleep(LOOK_EVERY_S)

    async def _look(self):
        (place,) = [place for each in await self._truck.handlers() for place in each.places]
        self._surveys.note(place)
        if place.needs_approval:
            await self._approve()
        tracked = {each.name.rpartition("/")[2]: each.state async for each in self._truck.resources.list()}
        self.tracked = tracked
        term = max(each.term for each in (await self._truck.status()).nodes)
        if term != self._term:  # a leader may have died between a survey and the returns
            self.counts["terms"] += 1
            self._term = term
            self._dangling_since.clear()
        await self._check_files()

    async def _approve(self):
        """Rows of erased files are a surprise. So is a file that a deposed leader's record does not know as deleted."""
        shown = await self._truck.cleanups.approve("app")
        if shown:
            await self._truck.cleanups.approve("app", shown)
        if any(each.returning for each in shown):
            self.counts["approved returns"] += 1
            self._dangling_since.clear()

    async def _check_files(self):
        """A file that is claimed does not come back yet, since an earlier leader's deletion may be on its way."""
        named = await self._rows.list_keys()
        files = self._media.list_names()
        self.counts["deletions"] += len(self.files - files - self.erasing)
        self.counts["returns"] += len(files & self._dangling_since.keys())
        self.files = files
        assert files.isdisjoint(self.erased), f"erased files have come back: {files & self.erased}"
        claimed = {name for name, state in self.tracked.items() if state is ResourceState.CLAIMED}
        self._dangling_since = {
            name: self.surveys if name in claimed else self._dangling_since.get(name, self.surveys)
            for name in named - files - self.erasing
        }
        late = [name for name, since in self._dangling_since.items() if self.surveys > since + SURVEYS_DANGLING_MAX]
        assert not late, f"rows still name missing files: {late}"

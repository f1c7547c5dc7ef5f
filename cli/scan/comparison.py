"""The steps of a scan: the store with the cluster, then the references, the store again, and the raw references.

That order makes it exact while an application works. A writer leases, writes, commits its reference, and then keeps or
releases. So if a listed thing has no lease afterwards, its reference is in every list that is read later still.
"""

import asyncio
import json
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Iterator
from contextlib import aclosing
from dataclasses import replace
from itertools import chain, islice
from typing import TypeVar

from garbagetruck.base.batching import batched
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.arguments.host_root import Hosting
from garbagetruck.cli.importing.lines import RESOURCE_BYTES_MAX
from garbagetruck.cli.listings import Pattern, Row, Template
from garbagetruck.cli.listings.template import NAME_WORDS
from garbagetruck.cli.scan.inventory import EVERYTHING, OUTSIDE, Inventory, Thing, ThingClass, folders_above
from garbagetruck.cli.scan.mentions import Mentions, is_no_cell
from garbagetruck.cli.scan.stores import LINK, ListedStore, ScanError, Skipped, Store
from garbagetruck.cli.scan.trials import Trial, find_trials
from garbagetruck.client import Inspection, Standing, TargetStanding, Truck

T = TypeVar("T")
AnswerT = TypeVar("AnswerT")
Advance = Callable[[int], None]
"""Is told how many more rows are done."""

PAGE_ROWS_MAX = 1_000
KINDS = {Standing.TRACKED: ThingClass.TRACKED, Standing.KEPT: ThingClass.KEPT}


class Comparison:
    """Its steps fill `inventory`, in their order here. They raise `ScanError`, and `TextError` from a template."""

    def __init__(self, store: Store, template: Template, name: Pattern, inventory: Inventory) -> None:
        self.store = store
        self.inventory = inventory
        self._template = template
        self._name = name
        self._needs_fields = not NAME_WORDS.issuperset([*template.words, *name.words])
        self.base = ""
        """How all targets of the store begin, if that can be told."""
        self.example: tuple[str, str] | None = None
        """The first thing's name and target."""
        self.keeps = Inspection()
        """The latest answer, which says how far the memory of keeps reaches."""
        self._refusal = ""
        self._links: list[str] = []
        self._known_links: list[str] = []
        """The links that the cluster tracks or keeps. They count as references to what they lead to."""
        self._unlisted: list[str] = []
        """The references that name no listed thing. A link or an empty folder can be in doubt, too."""

    async def read_store(self, truck: Truck, advance: Advance) -> None:
        await self._name_host(truck)

        async def ask(page: list[Row | Skipped]) -> Inspection:
            return await truck.inspect_targets([self._template.fill(each) for each in page if isinstance(each, Row)])

        async with aclosing(_answered_pages(self.store.rows(), ask)) as pages:
            async for page, answers in pages:
                await self._skip(truck, [each for each in page if isinstance(each, Skipped)])
                if answers and answers.keeps_since_ms >= self.keeps.keeps_since_ms:
                    self.keeps = answers
                for row, found in zip((each for each in page if isinstance(each, Row)), answers, strict=True):
                    self._add(row, found)
                advance(len(page))
        if self.example is None:
            await self._probe(truck)
        if isinstance(self.store, ListedStore):
            self.inventory.skip_folders()

    async def _name_host(self, truck: Truck) -> None:
        template = self._template
        hosting = await Hosting(self.store.host).asked(truck)
        if hosting.per_host.get(template.handler):
            self._template = replace(template, parameters={"host": Pattern((hosting.host,), ()), **template.parameters})

    async def _skip(self, truck: Truck, skipped: list[Skipped]) -> None:
        for each in skipped:
            self.inventory.skip(*each)
        links = [Row(0, each.name) for each in skipped if each.why == LINK]
        self._links += [each.name for each in links]
        answers = await truck.inspect_targets(list(map(self._template.fill, links)))
        self._known_links += [row.name for row, found in zip(links, answers, strict=True) if found.standing in KINDS]

    def _add(self, row: Row, found: TargetStanding) -> None:
        if found.standing is Standing.INVALID:
            self.inventory.skip(row.name, found.problem, row.size)
            self._refusal = self._refusal or f"{row.name!r}: {found.problem}"
            return
        if self.example is None:
            self.example = (row.name, found.target)
            self._find_base(row, found.target)
        key = self._key_of_thing(row, found.target)
        kind = KINDS.get(found.standing, self.inventory.kind_by_age(row.modified_s))
        if kind is ThingClass.UNEXPLAINED and len(self._name.fill(row).encode(errors="replace")) > RESOURCE_BYTES_MAX:
            self.inventory.skip(row.name, "too long for a resource's name", row.size)
            return
        line = self._line(row) if self._needs_fields and kind is ThingClass.UNEXPLAINED else b""
        self.inventory.add(key, Thing(row.name, row.size, kind, import_line=line))

    async def _probe(self, truck: Truck) -> None:
        """No thing has a target. A made-up one tells an empty store from a wrong --cleanup."""
        if not self._needs_fields:
            row = Row(0, f"{self.store.prefix}example")
            self.keeps = await truck.inspect_targets([self._template.fill(row)])
            if target := self.keeps[0].target:
                self._find_base(row, target)
                return
        if self._refusal:
            raise ScanError(f"the handler refuses --cleanup for every thing, such as {self._refusal}")

    def _find_base(self, row: Row, target: str) -> None:
        if self.store.can_judge(target):
            self.base = target.removesuffix(self.store.key_of(row.name))
            if remedy := self.store.mismatch(self.base):
                raise _another_thing(row, target, remedy)
            self._key_of_thing(row, target)

    def _key_of_thing(self, row: Row, target: str) -> str:
        if self.base:
            key = self.store.key_of(row.name)
            if target != self.base + key or not self.base.endswith("/"):
                raise _another_thing(row, target, "write nothing around the placeholder")
            return row.name if key == row.name else key  # one string for both saves memory
        if target.startswith("s3:") and (bucket := row.fields.get("bucket")) and target.split("/")[2] != bucket:
            raise _another_thing(row, target, "add bucket={bucket} to --cleanup")
        return target

    async def read_references(self, rows: Iterator[Row], truck: Truck, advance: Advance) -> None:
        takes_folders = "prefix" in self._template.parameters

        async def ask(page: list[Row]) -> Iterable[tuple[Row, TargetStanding]]:
            rows_left = [each for each in page if not self._refer_by_spelling(each)]
            asked = rows_left if takes_folders else map(_without_slash, rows_left)
            answers = await truck.inspect_targets(list(map(self._template.fill, asked)), names_only=True)
            return zip(rows_left, answers, strict=True)

        async with aclosing(_answered_pages(rows, ask)) as pages:
            async for page, answers in pages:
                for row, found in answers:
                    self._refer(row, found)
                advance(len(page))

    def _refer(self, row: Row, found: TargetStanding) -> None:
        if found.standing is not Standing.INVALID:
            self.inventory.refer(self._key_of_reference(found.target), row.name)
        elif row.name.startswith(self.store.prefix):
            self.inventory.refuse(row.name, found.problem)
        else:  # a handler may be limited to the scanned prefix
            self.inventory.refer(f"{OUTSIDE}{row.name}", row.name)

    def _refer_by_spelling(self, row: Row) -> bool:
        """Most references are spelled exactly like a thing. They have its target, so no node need be asked."""
        is_plain = row.name.isprintable() and not row.name.endswith("/") and "bucket" not in row.fields
        if not (is_plain and self.base) or self._needs_fields:
            return False
        thing = self.inventory.things.get(key := self.store.key_of(row.name))
        if thing is None or thing.name != row.name:
            return False
        self.inventory.refer(key, row.name)
        return True

    def _key_of_reference(self, target: str) -> str:
        if target.startswith(self.base):
            return target.removeprefix(self.base)
        return EVERYTHING if self.base.startswith(f"{target}/") else f"{OUTSIDE}{target}"

    def conclude(self) -> None:
        inventory = self.inventory
        store = self.store
        linked = store.behind_links(inventory.unmatched, self._known_links) if self.base else ()
        if self.keeps.keeps_since_ms or not self.keeps.keeps_remembered:  # otherwise there was no restore
            self._unlisted = [*inventory.unmatched, *linked]
        inventory.cover(linked)
        if isinstance(store, ListedStore):
            inventory.cover_upwards()
        else:
            self._look_again()
        inventory.count_unmatched(lambda key, written: self._scanned_name(key, written) is not None)

    def read_mentions(self, texts: Iterable[tuple[str, Iterator[str]]]) -> None:
        """`texts`: the title and the raw text of each list."""
        inventory = self.inventory
        mentions = Mentions()
        whole = list(filter(is_no_cell, chain(inventory.unmatched.values(), inventory.refused)))
        inventory.unmatched.clear()  # makes room for the search
        if not (names := [each.name for each in inventory.unused()]) and not self._links:
            return
        mentions.seek(names + self._links, [each.name for each in inventory.things.values() if each.is_used])
        for title, pieces in texts:
            mentions.search(title, pieces)
        mentions.search_references("the references", whole)
        for thing in inventory.unused():
            if place := mentions.place_of(thing.name):
                inventory.mention(thing, place)
        links = list(filter(mentions.place_of, self._links))
        if linked := self.store.behind_links(links, ()) if links else None:
            self._unlisted += [*links, *linked]
            for key, thing in inventory.things.items():
                if not linked.isdisjoint([key, *folders_above(key)]):
                    inventory.mention(thing, "a list, through a symbolic link")

    async def read_trials(self, truck: Truck, invocation: Invocation) -> list[Trial]:
        things = self.inventory.things.items()
        keys = (key for key, thing in things if thing.kind is ThingClass.TRACKED and thing.is_used)
        used = {each for key in keys for each in (key, *folders_above(key))}
        unlisted = set(self._unlisted)
        above = {each for key in unlisted for each in folders_above(key)}

        def is_used(target: str, in_doubt: bool) -> bool:
            key = self._key_of_reference(target)
            return key in used or (in_doubt and (key in above or not unlisted.isdisjoint((key, *folders_above(key)))))

        return await find_trials(truck, invocation, self._template.handler, is_used) if used or unlisted else []

    def _scanned_name(self, key: str, written: str) -> str | None:
        """The name of a reference in the store. None if it lies outside the scanned part."""
        name = self.store.name_of(key) if self.base else written
        is_inside = not self.base or not (key == EVERYTHING or key.startswith(OUTSIDE))
        return name if is_inside and name.startswith(self.store.prefix) else None

    def _look_again(self) -> None:
        """Since the listing, things were uploaded, written again, and cleaned."""
        inventory = self.inventory
        suspects = iter([*(key for key, _ in inventory.unexplained()), *inventory.unmatched])
        for some in batched(suspects, self.store.names_per_look_max):
            keys = {name: key for key in some if (name := self._name_in_store(key)) is not None}
            for name, modified_s in self.store.look_again(list(keys)):
                if name in keys:
                    inventory.seen_again(keys.pop(name), modified_s)
            for key in keys.values():
                inventory.things.pop(key, None)

    def _name_in_store(self, key: str) -> str | None:
        thing = self.inventory.things.get(key)
        return thing.name if thing else self._scanned_name(key, self.inventory.unmatched[key])

    def import_lines(self) -> Iterable[bytes]:
        return (each.import_line or self._line(Row(0, each.name)) for _, each in self.inventory.unexplained())

    def _line(self, row: Row) -> bytes:
        cleanup = {"handler": self._template.handler, "parameters": self._template.values(row)}
        return json.dumps({"resource": self._name.fill(row), "cleanup": cleanup}).encode() + b"\n"


async def _answered_pages(
    rows: Iterator[T], ask: Callable[[list[T]], Coroutine[None, None, AnswerT]]
) -> AsyncGenerator[tuple[list[T], AnswerT], None]:
    """Each page with its answer, in order. The next page is read and asked for meanwhile, so the node is never idle.

    It reads on a thread, so that the client's connection is served and Ctrl-C arrives.
    """
    asked: deque[tuple[list[T], asyncio.Task[AnswerT]]] = deque()
    try:
        while (page := await asyncio.to_thread(list, islice(rows, PAGE_ROWS_MAX))) or asked:
            if page:
                asked.append((page, asyncio.create_task(ask(page))))
            if len(asked) > 1 or not page:
                earlier, answer = asked.popleft()
                yield earlier, await answer
    finally:
        for _, answer in asked:
            answer.cancel()
        await asyncio.gather(*(answer for _, answer in asked), return_exceptions=True)


def _without_slash(row: Row) -> Row:
    """`jobs/7/` refers to a folder, and most handlers spell that `jobs/7`."""
    return row._replace(name=row.name.rstrip("/") or "/") if row.name.endswith("/") else row


def _another_thing(row: Row, target: str, remedy: str) -> ScanError:
    return ScanError(f"--cleanup turns {row.name!r} into {target}, which is not the scanned thing; {remedy}")

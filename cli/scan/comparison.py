"""Runs the steps of a scan, which finds the things (files or objects) in a store that nothing uses.

The steps are:

1. List the store, and ask the cluster which things it tracks or has kept, and which are held by rows.
2. Read the references, from databases and from lists, and match them to the things.
3. Check the store again for things that changed in the meantime.
4. Search the raw text of the references for the names of the remaining things.

This order gives a correct result even while the application is running. The application takes a lease, writes the
thing, commits its reference, and only then keeps the thing or releases the lease. So if a listed thing has no lease in
step 1, its reference is already in every list that is read afterwards.
"""

import asyncio
import json
import os
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Iterator
from contextlib import aclosing
from dataclasses import replace
from itertools import batched, chain, islice

from garbagetruck.base.object_stores import find_url_of_target
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.arguments.host_root import Hosting
from garbagetruck.cli.importing.lines import RESOURCE_BYTES_MAX
from garbagetruck.cli.listings.rows import BUCKET_WORDS, Row
from garbagetruck.cli.listings.template import NAME_WORDS, Pattern, Template
from garbagetruck.cli.scan.folder import Folder
from garbagetruck.cli.scan.inventory import EVERYTHING, OUTSIDE, Inventory, Thing, ThingClass, parent_folders
from garbagetruck.cli.scan.linked import LinkedThings
from garbagetruck.cli.scan.only_places import OnlyPlaces
from garbagetruck.cli.scan.progress import Advance
from garbagetruck.cli.scan.stores import ListedStore, ScanError, Store
from garbagetruck.cli.scan.trials import Trial, find_pending_deletions_in_use
from garbagetruck.client import Cleanup, Inspection, Standing, TargetStanding, Truck
from garbagetruck.client.calls.targets import ColumnWithMissing, merge_columns
from garbagetruck.survey.lists.mentions import Mentions, needs_separate_search
from garbagetruck.survey.places.folder import LINK
from garbagetruck.survey.places.interface import Skipped

PAGE_ROWS_MAX = 1_000
KINDS = {Standing.TRACKED: ThingClass.TRACKED, Standing.KEPT: ThingClass.KEPT}
IN_USE = (ThingClass.TRACKED, ThingClass.KEPT, ThingClass.REFERENCED)
FOLDER_IN_PLACE = "a folder in a place whose files rows hold"


class Comparison:
    """Compares a store with the cluster and with the application's references, and records the result in `inventory`.

    Call the public methods in the order in which they are defined. They raise `ScanError`, or `TextError` if a row does
    not fit a template.
    """

    def __init__(self, store: Store, template: Template, name: Pattern, inventory: Inventory) -> None:
        self.store = store
        self.inventory = inventory
        self._template = template
        self._name = name
        self._needs_fields = not NAME_WORDS.issuperset([*template.placeholders, *name.placeholders])
        self.base = ""
        """The prefix that the targets of all scanned things share, such as `file:/srv/uploads/`. Empty if unknown."""
        self.example: tuple[str, str] | None = None
        """The name and target of the first scanned thing, shown to the user as an example."""
        self.keeps = Inspection()
        """The cluster's latest response to a query about the scanned targets.

        It is stored because it tells how far back the cluster's records of kept files reach.
        """
        self.columns_with_missing: tuple[ColumnWithMissing, ...] = ()
        """What the cluster's surveys have found in the places of the scanned things."""
        self.linked: LinkedThings | None = None
        """Follows symbolic links, once the references have been read. None if the store cannot have any."""
        self._refusal = ""
        self._links: list[str] = []
        self._known_links: list[str] = []
        """The symbolic links that the cluster tracks or has kept.

        The file to which each link points counts as in use.
        """
        self._unlisted: list[str] = []
        """The application's references that match no listed file or object.

        They still matter, because such a reference may name a link or an empty folder. A link or an empty folder can be
        a resource, and a restore from backup may have lost the record that it was kept.
        """

    async def add_host_to_template(self, truck: Truck) -> None:
        """Add the `host` parameter to the cleanup template, if its handler has a separate worker on each host."""
        template = self._template
        hosting = await Hosting(self.store.host).fetch_handlers(truck)
        if hosting.per_host.get(template.handler):
            self._template = replace(template, parameters={"host": Pattern((hosting.host,), ()), **template.parameters})

    async def read_store(
        self, rows: Iterator[Row | Skipped], truck: Truck, advance: Advance, only_places: OnlyPlaces | None = None
    ) -> None:
        """Ask the cluster about the target of each row of the store's listing, and add the things to the inventory.

        With `only_places`, raise `OutsidePlacesError` as soon as the rows cannot stand in for a list of references.
        """
        if only_places and not self._needs_fields:  # so that a store in a place is told why it cannot be listed
            only_places.note(await truck.inspect_targets([self._template.fill(self._make_up_row())]))

        async def inspect_page_of_targets(page: list[Row | Skipped]) -> Inspection:
            return await truck.inspect_targets([self._template.fill(each) for each in page if isinstance(each, Row)])

        async with aclosing(_request_pages_pipelined(rows, inspect_page_of_targets)) as pages:
            async for page, answers in pages:
                if only_places:
                    only_places.check(answers)
                await self._record_skipped_entries(truck, [each for each in page if isinstance(each, Skipped)])
                if answers and answers.keeps_since_ms >= self.keeps.keeps_since_ms:
                    self.keeps = answers
                self.columns_with_missing = merge_columns(self.columns_with_missing, answers.columns_with_missing)
                for row, found in zip((each for each in page if isinstance(each, Row)), answers, strict=True):
                    self._add_row_to_inventory(row, found, answers)
                advance(len(page))
        if self.example is None:
            await self._validate_cleanup_with_dummy_name(truck)
        if only_places:
            only_places.require_place()
        if isinstance(self.store, ListedStore):
            self.inventory.skip_things_that_contain_others()

    async def _record_skipped_entries(self, truck: Truck, skipped: list[Skipped]) -> None:
        """Record the entries that the scan skipped because no cleanup can delete them.

        For skipped symbolic links, also find out whether the cluster tracks or keeps them.
        """
        for each in skipped:
            self.inventory.record_skipped_entry(each.name, each.why)
        links = [Row(0, each.name) for each in skipped if each.why == LINK]
        self._links += [each.name for each in links]
        answers = await truck.inspect_targets(list(map(self._template.fill, links)))
        self._known_links += [row.name for row, found in zip(links, answers, strict=True) if found.standing in KINDS]

    def _add_row_to_inventory(self, row: Row, found: TargetStanding, answers: Inspection) -> None:
        if found.standing is Standing.INVALID:
            self.inventory.record_skipped_entry(row.name, found.problem, row.size)
            self._refusal = self._refusal or f"{row.name!r}: {found.problem}"
            return
        if self.example is None:
            self.example = (row.name, found.target)
            self._find_target_prefix(row, found.target)
        key = self._inventory_key_for_scanned_row(row, found.target)
        kind = KINDS.get(found.standing, self.inventory.classify_by_age(row.modified_s))
        is_in_place = found.target in answers.in_places
        is_held = found.target in answers.held_by_rows
        if is_held and kind is ThingClass.KEPT:
            kind = ThingClass.REFERENCED
        if is_in_place and kind is ThingClass.UNEXPLAINED and self._is_listed_folder(row, found.target):
            self.inventory.record_skipped_entry(row.name, FOLDER_IN_PLACE, row.size)
            return
        if kind is ThingClass.UNEXPLAINED and len(self._name.fill(row).encode(errors="replace")) > RESOURCE_BYTES_MAX:
            self.inventory.record_skipped_entry(row.name, "too long for a resource's name", row.size)
            return
        line = self._format_import_line(row) if self._needs_fields and kind is ThingClass.UNEXPLAINED else b""
        thing = Thing(row.name, row.size, kind, import_line=line, is_in_place=is_in_place, is_held_by_rows=is_held)
        self.inventory.add(key, thing)

    def _is_listed_folder(self, row: Row, target: str) -> bool:
        """Return True if this machine can tell that a listing's entry is a folder. Other stores list no folders."""
        if not (isinstance(self.store, ListedStore) and target.startswith("file:")):
            return False
        return row.name.endswith("/") or os.path.isdir(target.removeprefix("file:"))  # noqa: PTH112

    def _make_up_row(self) -> Row:
        return Row(0, f"{self.store.prefix}example")

    async def _validate_cleanup_with_dummy_name(self, truck: Truck) -> None:
        """Ask the cluster about a made-up name, to tell an empty store from a wrong --cleanup.

        This is called when no scanned thing had a valid target.
        """
        if not self._needs_fields:
            row = self._make_up_row()
            self.keeps = await truck.inspect_targets([self._template.fill(row)])
            if target := self.keeps[0].target:
                self._find_target_prefix(row, target)
                return
        if self._refusal:
            raise ScanError(
                "the handler refuses --cleanup for every thing that was scanned; the first refusal was for"
                f" {self._refusal}"
            )

    def _find_target_prefix(self, row: Row, target: str) -> None:
        """Set `base`, the common prefix of all targets, from the target of one scanned file.

        Raise `ScanError` if the target points outside the scanned store.
        """
        if self.store.can_verify_target(target):
            self.base = target.removesuffix(self.store.name_to_key(row.name))
            if remedy := self.store.describe_mismatch(self.base):
                raise _wrong_target_error(row, target, remedy)
            self._inventory_key_for_scanned_row(row, target)

    def _inventory_key_for_scanned_row(self, row: Row, target: str) -> str:
        """Return the key under which the inventory stores a scanned file: its target, without the common prefix `base`.

        Raise `ScanError` if the target names a different file than the row does.
        """
        if self.base:
            key = self.store.name_to_key(row.name)
            if target != self.base + key or not self.base.endswith("/"):
                raise _wrong_target_error(row, target, "write nothing around the placeholder")
            return row.name if key == row.name else key  # sharing one string object saves memory
        _check_listed_bucket(row, target)
        return target

    async def read_references(self, rows: Iterator[Row], truck: Truck, advance: Advance) -> None:
        """Match one list of the application's references to the scanned files or objects.

        Each reference is converted to a target with the --cleanup template, and the targets are compared.
        """
        takes_folders = "prefix" in self._template.parameters

        async def resolve_targets(page: list[Row]) -> Iterable[tuple[Row, TargetStanding]]:
            rows_left = [each for each in page if not self._match_by_exact_name(each)]
            asked = rows_left if takes_folders else map(_strip_trailing_slash, rows_left)
            answers = await truck.inspect_targets(list(map(self._fill_for_reference, asked)), names_only=True)
            return zip(rows_left, answers, strict=True)

        async with aclosing(_request_pages_pipelined(rows, resolve_targets)) as pages:
            async for page, answers in pages:
                for row, found in answers:
                    self._record_reference(row, found)
                advance(len(page))

    def _fill_for_reference(self, row: Row) -> Cleanup:
        if self._needs_fields and BUCKET_WORDS.isdisjoint(row.fields):
            row = row._replace(fields={**self.store.fields, **row.fields})
        return self._template.fill(row)

    def _record_reference(self, row: Row, found: TargetStanding) -> None:
        if found.standing is not Standing.INVALID:
            self.inventory.add_reference(self._inventory_key_for_reference(found.target), row.name)
        elif row.name.startswith(self.store.prefix):
            self.inventory.add_refused_reference(row.name, found.problem)
        else:  # this is no error, because the handler may accept only names within the scanned prefix
            self.inventory.add_reference(f"{OUTSIDE}{row.name}", row.name)

    def _match_by_exact_name(self, row: Row) -> bool:
        """If a reference is spelled exactly like the name of a scanned file, record the match and return True.

        This is the common case. Equal names have the same target, so no request to the cluster is needed.
        """
        is_plain = row.name.isprintable() and not row.name.endswith("/") and BUCKET_WORDS.isdisjoint(row.fields)
        if not (is_plain and self.base) or self._needs_fields:
            return False
        key = self.store.name_to_key(row.name)
        thing = self.inventory.things.get(key)
        if thing is None or thing.name != row.name:
            return False
        self.inventory.add_reference(key, row.name)
        return True

    def _inventory_key_for_reference(self, target: str) -> str:
        if target.startswith(self.base):
            return target.removeprefix(self.base)
        if self.base.startswith(f"{target}/"):
            return EVERYTHING
        return f"{OUTSIDE}{target}"

    def finish_matching(self, list_folders: Iterable[str] = ()) -> None:
        """Finish matching the application's references to the things that the scan found.

        A reference to a folder or a link is extended to its contents. Then the store is checked again, unless it is a
        `ListedStore`. Finally, the references that matched nothing are counted.

        `list_folders` has the folders in which the lists of references lie. A relative reference may begin there.
        """
        inventory = self.inventory
        store = self.store
        by_reference, linked = self._follow_links(list_folders)
        may_have_been_restored = self.keeps.keeps_since_ms or not self.keeps.keeps_remembered
        if may_have_been_restored:
            self._unlisted = [*inventory.unmatched, *linked]
        matched = inventory.mark_folder_contents_used(linked)
        inventory.mark_links_matched(by_reference, matched)
        if isinstance(store, ListedStore):
            inventory.mark_parent_folders_used(linked)
        else:
            self._recheck_store()
        inventory.count_unmatched_references(lambda key, written: self._name_if_within_scan(key, written) is not None)

    def _follow_links(self, list_folders: Iterable[str]) -> tuple[dict[str, set[str]], set[str]]:
        """Return the keys that each reference reaches through links, and all keys that are in use through links."""
        store = self.store
        if isinstance(store, Folder):
            self.linked = LinkedThings.of_folder(self.inventory, store, self.base)
        elif isinstance(store, ListedStore) and self.example:
            self.linked = LinkedThings.of_listing(self.inventory, *self.example)
        if self.linked is None:
            return {}, set()
        self.linked.tracer.add_starts([".", *list_folders])
        by_reference = self.linked.follow_references()
        by_matched = self.linked.follow_matched_references()
        in_use = store.outer_links if isinstance(store, Folder) else self.linked.list_paths(*IN_USE)
        return by_reference, self.linked.follow(chain(self._known_links, in_use)).union(
            by_matched, *by_reference.values()
        )

    def describe_uncertainty(self) -> str:
        """Return why an import might delete files that the scan has not judged rightly, or "" if no reason is known."""
        unreadable = self.linked.tracer.unreadable if self.linked else ""
        return self.store.describe_uncertainty(self.base) or unreadable

    def search_for_mentions(self, texts: Iterable[tuple[str, Iterator[str]]]) -> None:
        """Search the raw text of the reference lists for the names of files that seem unused, and mark those found.

        `texts` has the title and the text of each list.
        """
        inventory = self.inventory
        mentions = Mentions()
        whole = list(filter(needs_separate_search, chain(inventory.unmatched.values(), inventory.refused)))
        inventory.unmatched.clear()  # this frees memory for the search
        inventory.other_spellings.clear()
        names = [each.name for each in inventory.unused_things()]
        if not names and not self._links:
            return
        mentions.index_names(names + self._links, [each.name for each in inventory.things.values() if each.is_used])
        linked: set[str] = set()

        def follow_links(cell: str) -> None:
            thing = inventory.things.get(cell)
            was_followed = thing is not None and thing.named_by and thing.name == cell
            if self.linked and not was_followed:
                linked.update(self.linked.follow_possible_paths([cell]))

        for title, pieces in texts:
            mentions.search(title, pieces, follow_links if self.linked else None)
        mentions.search_references("the references", whole)
        for thing in inventory.unused_things():
            if place := mentions.find_mention(thing.name):
                inventory.mark_found_by_text_search(thing, place)
        self._mark_targets_of_mentioned_links(set(filter(mentions.find_mention, self._links)), linked)

    def _mark_targets_of_mentioned_links(self, links: set[str], known_targets: set[str]) -> None:
        if self.linked is None:
            return
        if isinstance(self.store, ListedStore):
            links.update(self.linked.list_paths(ThingClass.MENTIONED))
        if linked := known_targets | self.linked.follow(links):
            self._unlisted += [*links, *linked]
            above = {each for key in linked for each in parent_folders(key)}  # a listed thing may be a folder
            for key, thing in self.inventory.things.items():
                if key in above or not linked.isdisjoint([key, *parent_folders(key)]):
                    self.inventory.mark_found_by_text_search(thing, "a list that mentions a symbolic link to it")

    async def find_referenced_pending_deletions(self, truck: Truck, invocation: Invocation) -> list[Trial]:
        """Return the resources that the cluster is going to delete, although the application still refers to them."""
        things = self.inventory.things.items()
        keys = (key for key, thing in things if thing.kind is ThingClass.TRACKED and thing.is_used)
        used = {each for key in keys for each in (key, *parent_folders(key))}
        unlisted = set(self._unlisted)
        above = {each for key in unlisted for each in parent_folders(key)}

        def is_used(target: str, in_doubt: bool) -> bool:
            key = self._inventory_key_for_reference(target)
            thing = self.inventory.things.get(key)
            if thing is not None and thing.is_held_by_rows:
                return False  # Its cleanup will leave it to its rows, also after a restore.
            if key in used:
                return True
            return in_doubt and (key in above or not unlisted.isdisjoint((key, *parent_folders(key))))

        if not used and not unlisted:
            return []
        return await find_pending_deletions_in_use(truck, invocation, self._template.handler, is_used)

    def _name_if_within_scan(self, key: str, written: str) -> str | None:
        """Return the name that a reference has in the store, or None if it is outside the scanned folder or prefix."""
        name = self.store.key_to_name(key) if self.base else written
        is_inside = not self.base or not (key == EVERYTHING or key.startswith(OUTSIDE))
        return name if is_inside and name.startswith(self.store.prefix) else None

    def _recheck_store(self) -> None:
        """Look up the files that seem unused, and the references that match no file, in the store again.

        Files may have been uploaded, rewritten or deleted since the store was listed.
        """
        inventory = self.inventory
        suspects = [*(key for key, _ in inventory.unexplained_things()), *inventory.unmatched]
        size = min(self.store.recheck_batch_max, len(suspects) or 1)  # `batched` allocates a whole batch in advance
        for some in batched(suspects, size):
            keys = {name: key for key in some if (name := self._key_to_store_name(key)) is not None}
            for name, modified_s in self.store.fetch_change_times(list(keys)):
                if name in keys:
                    inventory.record_second_store_check(keys.pop(name), modified_s)
            for key in keys.values():
                inventory.things.pop(key, None)

    def _key_to_store_name(self, key: str) -> str | None:
        thing = self.inventory.things.get(key)
        return thing.name if thing else self._name_if_within_scan(key, self.inventory.unmatched[key])

    def generate_import_lines(self) -> Iterable[bytes]:
        return (
            each.import_line or self._format_import_line(Row(0, each.name))
            for _, each in self.inventory.unexplained_things()
        )

    def _format_import_line(self, row: Row) -> bytes:
        cleanup = {"handler": self._template.handler, "parameters": self._template.fill_parameters(row)}
        return json.dumps({"resource": self._name.fill(row), "cleanup": cleanup}).encode() + b"\n"


async def _request_pages_pipelined[T, AnswerT](
    rows: Iterator[T], send_request: Callable[[list[T]], Coroutine[None, None, AnswerT]]
) -> AsyncGenerator[tuple[list[T], AnswerT]]:
    """Split the rows into pages, call `send_request` for each, and yield each page with its result, in order.

    The next page's request is sent before the current result is awaited, so the node is never idle. Rows are read in a
    thread, so that the event loop can serve the connection and handle Ctrl-C.
    """
    asked: deque[tuple[list[T], asyncio.Task[AnswerT]]] = deque()
    try:
        while (page := await asyncio.to_thread(list, islice(rows, PAGE_ROWS_MAX))) or asked:
            if page:
                asked.append((page, asyncio.create_task(send_request(page))))
            if len(asked) > 1 or not page:
                earlier, answer = asked.popleft()
                yield earlier, await answer
    finally:
        for _, answer in asked:
            answer.cancel()
        await asyncio.gather(*(answer for _, answer in asked), return_exceptions=True)


def _strip_trailing_slash(row: Row) -> Row:
    """Remove trailing slashes from the row's name, because most handlers spell the folder `jobs/7/` as `jobs/7`."""
    return row._replace(name=row.name.rstrip("/") or "/") if row.name.endswith("/") else row


def _check_listed_bucket(row: Row, target: str) -> None:
    """Raise `ScanError` if the row names a bucket, and its target is an object in another one."""
    url = find_url_of_target(target)
    if url is None:
        return
    word = url.store.bucket_word
    title = row.find_bucket_column(word)
    if title and row.fields[title] != url.bucket:
        raise _wrong_target_error(row, target, f"add {word}={{{title}}} to --cleanup")


def _wrong_target_error(row: Row, target: str, remedy: str) -> ScanError:
    return ScanError(f"--cleanup turns {row.name!r} into {target}, which is not the scanned thing; {remedy}")

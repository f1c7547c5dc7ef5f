"""One run of `garbagetruck erase`: it lists, asks, marks, waits, and then lists again.

Invariants:
- Only what the first listing has is marked, so nothing is marked that the prompt has not shown.
- A prefix counts as erased only if a listing after the erasures is empty.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from garbagetruck.base.plurals import counted
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.calling import run_with_client
from garbagetruck.cli.erasing import prefix, report
from garbagetruck.cli.erasing.items import Item
from garbagetruck.cli.erasing.steps import Steps
from garbagetruck.cli.output.render import print_note
from garbagetruck.client import errors
from garbagetruck.v1.erasure_pb2 import ListPrefixResponse, Thing

FOR_GOOD = "for good, with all copies in a trash and all versions in a bucket"


@dataclass(slots=True)
class Job:
    """The run connects anew for each step, so that no prompt interrupts a call. Its results are in `items`."""

    invocation: Invocation
    prefix_text: str
    reason: str
    items: list[Item] = field(default_factory=list)
    has_begun: bool = False
    """True once something may have been marked."""
    _prefix: Thing | None = None
    _was_listed: bool = False

    def plan(self, named: list[Item]) -> None:
        first = self._list_first()
        listed = prefix.list_items(first) if first else []
        self._run(lambda steps: steps.plan([*named, *listed]))
        self.items = [*named, *prefix.drop_named(listed, named), *self.items]
        if first:
            _announce_folder(first)

    def cancel(self, named: list[Item], *, dry_run: bool) -> None:
        listing = self._list(only_marked=True)
        listed = prefix.list_items(listing) if listing else []
        self._run(lambda steps: steps.cancel([*named, *listed], dry_run=dry_run))
        marked = [each for each in listed if not isinstance(each.error, errors.ResourceNotFound)]
        if listing and not marked:
            self._add_unmatched_prefix(f"nothing below {self.prefix_text} is being erased")
        self.items = [*named, *marked, *self.items]

    def erase(self, named: list[Item]) -> None:
        """Mark all things, wait for them, and find out what is left of the prefix."""
        first = self._list_first()
        items = [*named, *(prefix.list_items(first) if first else ())]
        if not self.invocation.yes:
            self._confirm(items, first)
        self.items = [*items, *self.items]
        self.has_begun = True
        self._mark_and_wait(items)
        if first:
            self._finish_prefix(first)

    def _mark_and_wait(self, items: Sequence[Item]) -> None:
        self._run(lambda steps: steps.mark(items))
        self._run(lambda steps: steps.wait(items))

    def _confirm(self, items: Sequence[Item], first: ListPrefixResponse | None) -> None:
        self._run(lambda steps: steps.plan(items))
        planned = [each for each in items if each.error is None]
        has_folder = first is not None and first.HasField("folder")
        if not planned and not (has_folder and not any(each.is_listed for each in items)):
            return
        for each in planned:
            print_note(*report.describe_plan(self.invocation, each))
        for each in items:  # They come last, so that a long list does not hide them.
            if each.error is not None:
                print_note(*report.describe_problem(self.invocation, each))
        if first:
            _announce_folder(first)
        if len(planned) > 1:
            print_note(report.summarize_plans(planned))
        what = counted(len(planned), "thing") if planned else "The folder"
        self.invocation.confirm(f"{what} will be deleted {FOR_GOOD}.")
        if first and (newer := self._list()):  # The prompt may have been open for a long time.
            prefix.refuse_what_stays_now(items, newer)

    # -- The prefix ----------------------------------------------------------------------------------------------------

    def _list(self, *, only_marked: bool = False) -> ListPrefixResponse | None:
        """Return what is below the prefix, or None without one. If it cannot be listed, add an item that says why."""

        async def list_prefix(steps: Steps) -> ListPrefixResponse | None:
            try:
                self._prefix = self._prefix or await steps.locate_prefix(self.prefix_text)
                listing = await steps.list_prefix(self._prefix, only_marked=only_marked)
            except errors.GarbageTruckError as error:
                self.items.append(Item(self.prefix_text, error=error, is_listed=self._was_listed))
                return None
            self._was_listed = True
            if not listing.location:  # It stays a prefix of names, whatever comes to be at that path.
                self._prefix.ClearField("place")
            return listing

        return self._run(list_prefix) if self.prefix_text else None

    def _list_first(self) -> ListPrefixResponse | None:
        listing = self._list()
        if listing is None or prefix.has_trace(listing):
            return listing
        if listing.location:
            self._add_unmatched_prefix(f"the cluster, the store and the trash have no trace below {listing.location}/")
        else:
            self._add_unmatched_prefix(f"nothing has a name below {self.prefix_text}, and it is no folder in a root")
        return None

    def _add_unmatched_prefix(self, problem: str) -> None:
        error = errors.ResourceNotFound(f"in namespace {self.invocation.namespace}, {problem}")
        self.items.append(Item(self.prefix_text, error=error))

    def _finish_prefix(self, first: ListPrefixResponse) -> None:
        if any(each.state == "unavailable" for each in self.items):
            return
        last = self._list_what_is_left()
        if last and first.HasField("folder") and last.HasField("folder") and self._is_all_erased():
            self._remove_folder(Item(f"{last.location}/", last.folder, is_listed=True))
            last = self._list_what_is_left()
        if last and self._is_all_erased():
            print_note(f"Nothing is left below {last.location or self.prefix_text.removesuffix('/')}/.")

    def _list_what_is_left(self) -> ListPrefixResponse | None:
        listing = self._list()
        if listing is not None:
            self.items = prefix.add_what_is_left(self.items, listing)
        return listing

    def _is_all_erased(self) -> bool:
        return all(each.error is None for each in self.items if each.is_listed)

    def _remove_folder(self, folder: Item) -> None:
        """An empty folder is no copy of anything, so the command succeeds even if it may not be removed.

        A mark that stands would refuse every lease in the folder, so it is taken back.
        """
        self._mark_and_wait([folder])
        if folder.error is None or folder.state == "not_found":
            return
        cancelled = Item(folder.given, folder.thing)
        if folder.is_waiting:
            self._run(lambda steps: steps.cancel([cancelled], dry_run=False))
        has_no_mark = folder.state == "refused" or (folder.is_waiting and cancelled.error is None)
        if not has_no_mark:
            self.items.append(folder)
        elif folder.is_waiting:
            print_note(f"Note: the folder {folder.given} stays, because it has got a file, or its removal had to wait.")
        else:
            print_note(f"Note: the folder {folder.given} stays: {folder.error.message}")

    def _run[T](self, step: Callable[[Steps], Awaitable[T]]) -> T:
        invocation = self.invocation
        return run_with_client(
            invocation,
            lambda truck: step(Steps(truck, self.reason, invocation.timeout_s, invocation.request_id)),
            fresh_ids=True,
            locates=False,
        )


def _announce_folder(listing: ListPrefixResponse) -> None:
    if listing.HasField("folder"):
        print_note(f"Once it is empty, the folder {listing.location}/ would be removed, and be kept no longer.")

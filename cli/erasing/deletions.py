"""Finds the ordinary deletions under a prefix. They may have left copies, which `erase --prefix` does not reach."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from garbagetruck.cli.calling import PAGE_ITEMS_MAX
from garbagetruck.cli.erasing.items import Item
from garbagetruck.client import PendingCleanup, ResourceState, Truck

SEARCHES_MAX = 20
"""For how many deletions the record is searched for an erasure under another name. The others count as not erased."""


@dataclass(frozen=True, slots=True)
class Deletions:
    """What the record of deletions has under a prefix."""

    has_any: bool = False
    not_erased: tuple[PendingCleanup, ...] = ()
    """The latest deletion of each target that no erasure is known to have followed."""

    def list_left_by(self, items: Sequence[Item]) -> list[PendingCleanup]:
        """Return the deletions whose copies the erasures of these items do not cover either."""
        covered = {target.target for each in items if each.erasure for target in each.erasure.targets}
        return [each for each in self.not_erased if each.target not in covered]


async def read_deletions(truck: Truck, prefix: str) -> Deletions:
    listing = truck.cleanups.list(states=[ResourceState.CLEANED], name_prefix=prefix, page_size=PAGE_ITEMS_MAX)
    record = [each async for each in listing]
    ordinary = _select_not_erased(record)
    searched = [each for each in ordinary[:SEARCHES_MAX] if not await _is_erased_under_other_name(truck, each)]
    return Deletions(has_any=bool(record), not_erased=(*searched, *ordinary[SEARCHES_MAX:]))


def _select_not_erased(oldest_first: Iterable[PendingCleanup]) -> list[PendingCleanup]:
    by_target: dict[str, PendingCleanup] = {}
    for each in oldest_first:
        if not each.erasure_id:
            by_target[each.target] = each
            continue
        for target in (each.target, *(step.target for step in each.steps)):
            by_target.pop(target, None)
    return list(by_target.values())


async def _is_erased_under_other_name(truck: Truck, deleted: PendingCleanup) -> bool:
    """Return True if the target was erased later. An erasure by path uses a resource whose name is that path."""
    async for each in truck.cleanups.list(states=[ResourceState.CLEANED], target=deleted.target):
        if each.erasure_id and each.target == deleted.target and each.cleaned_ms > deleted.cleaned_ms:
            return True
    return False

"""Turns the listings of a prefix into items, and judges by the last one whether the prefix is erased."""

from collections.abc import Sequence

from garbagetruck.cli.erasing.items import Item
from garbagetruck.client import errors
from garbagetruck.v1.erasure_pb2 import ListPrefixResponse, PrefixEntry

HAS_APPEARED = "it has appeared since the prefix was listed, and stays; stop what writes there, and erase it again"


def list_items(listing: ListPrefixResponse) -> list[Item]:
    """Return an item for each entry. One that is not erased with the prefix has its error already."""
    return [
        Item(each.label, each.thing, is_listed=True) if each.HasField("thing") else _build_staying_item(each)
        for each in listing.entries
    ]


def has_trace(listing: ListPrefixResponse) -> bool:
    return bool(listing.entries) or listing.HasField("folder") or listing.was_erased


def stays(item: Item) -> bool:
    """Return True if a listing has said that the item is not erased with the prefix."""
    return item.is_listed and item.thing is None


def refuse_what_stays_now(items: Sequence[Item], listing: ListPrefixResponse) -> None:
    """Give up the items that a newer listing says stay, as when a row has come to name a file."""
    reasons = {each.label: each.stays_because for each in listing.entries}
    for each in items:
        if each.is_listed and each.error is None and reasons.get(each.given):
            each.thing = None
            each.erasure = None
            each.error = errors.PreconditionFailed(reasons[each.given])


def add_what_is_left(items: Sequence[Item], last: ListPrefixResponse) -> list[Item]:
    """Return the items of a run, corrected by the listing that has followed its erasures."""
    left = {each.label for each in last.entries}

    def is_outdated(item: Item) -> bool:
        if stays(item):
            return True
        if item.error is None:
            return item.is_listed and item.given in left
        has_vanished = isinstance(item.error, errors.ResourceNotFound) and item.given not in left
        return item.is_listed and has_vanished

    current = [each for each in items if not is_outdated(each)]
    explained = {each.given for each in current if each.error is not None}
    explained |= {each.erasure.resource for each in current if each.erasure and each.is_waiting}
    return current + [_build_staying_item(each) for each in last.entries if each.label not in explained]


def drop_named(listed: Sequence[Item], named: Sequence[Item]) -> list[Item]:
    """Return the listed items without those that stay only unless they are named, and have been named."""
    locations = {target.location for each in named if each.erasure for target in each.erasure.targets}
    return [each for each in listed if not (stays(each) and each.given in locations)]


def _build_staying_item(entry: PrefixEntry) -> Item:
    return Item(entry.label, error=errors.PreconditionFailed(entry.stays_because or HAS_APPEARED), is_listed=True)

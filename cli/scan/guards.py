"""Finds the signs that things in use could pass for unexplained. Each of them prevents the import file. Pure."""

from enum import StrEnum

from garbagetruck.base.plurals import counted
from garbagetruck.cli.scan.inventory import Inventory, ReferenceList, ThingClass

UNMATCHED_SHARE_MAX = 0.1
UNEXPLAINED_SHARE_MAX = 0.5


class Doubt(StrEnum):
    """The values of --allow."""

    EMPTY = "empty"
    UNMATCHED = "unmatched"
    LOOKALIKE = "lookalike"
    MAJORITY = "majority"
    PIPE = "pipe"
    UNVERIFIED = "unverified"


def doubts(inventory: Inventory) -> dict[Doubt, str]:
    """What speaks against the references, with a sentence for each."""
    found = {}
    unexplained = sum(1 for _ in inventory.unexplained())
    things = len(inventory.things)
    if empty := [each.title for each in inventory.lists if not each.count]:
        found[Doubt.EMPTY] = f"{empty[0]} has no references; did its query fail?"
    example = next((each.name for each in inventory.things.values()), None)
    if example and (problems := [text for each in inventory.lists if (text := _unmatched(each, example))]):
        found[Doubt.UNMATCHED] = ". And ".join(problems)
    if mentioned := sum(each.kind is ThingClass.MENTIONED for each in inventory.things.values()):
        first = inventory.mentions[0]
        found[Doubt.LOOKALIKE] = (
            f"no reference names {counted(mentioned, 'thing')} that the lists mention, such as {first['name']!r} in "
            f"{first['place']}; such things are never imported, but check each list's column and spelling"
        )
    if unexplained > things * UNEXPLAINED_SHARE_MAX:
        found[Doubt.MAJORITY] = (
            f"most things are unexplained ({unexplained:,} of {things:,}); do the references lack a table or a column?"
        )
    return found


def _unmatched(references: ReferenceList, thing: str) -> str:
    """Each list is judged alone, so that a long one does not hide a short one that was misread."""
    title = references.title
    example = references.example
    unmatched = references.missing + references.refused
    compared = unmatched + references.matched
    if references.outside and not compared:
        return f"all references of {title} lie outside the scanned part, such as {example!r}; is that their spelling?"
    if unmatched <= compared * UNMATCHED_SHARE_MAX:
        return ""
    return (
        f"nothing matches {unmatched:,} of {counted(compared, 'reference')} of {title}, such as {example!r}; "
        f"spell them as the store's names, such as {thing!r}"
    )

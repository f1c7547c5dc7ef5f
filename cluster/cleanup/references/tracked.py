"""Finds the resources that have files in a place, for the order of a survey."""

import asyncio
from dataclasses import dataclass, field

from garbagetruck.cluster.cleanup.ledger import Ledger
from garbagetruck.cluster.cleanup.references import naming
from garbagetruck.cluster.config.executor import GROUP_MAX
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import Cause, Resource, ResourceKey, ResourceState
from garbagetruck.cluster.machine.references.place_relations import is_within, overlaps

Life = tuple[int, int, str]
"""A resource's generation, when its last lease ended, and whose that was. A ruling ends if any of them changes."""


def get_life(resource: Resource) -> Life:
    return resource.generation, resource.orphaned_ms, resource.last_holder


def is_made_by_survey(resource: Resource) -> bool:
    """`cleanup now` replaces the cause of such an orphan, but it has had no holder."""
    return not resource.last_holder or (resource.why is not None and resource.why.cause is Cause.DROPPED)


@dataclass(slots=True)
class Tracked:
    """The paths are those of `Order`."""

    leased: set[str] = field(default_factory=set)
    ended: dict[str, int] = field(default_factory=dict)
    orphans: set[str] = field(default_factory=set)
    lives: dict[ResourceKey, Life] = field(default_factory=dict)
    """The resources of `ended` and `orphans`."""
    waiting_orphans: int = 0
    """How many of `orphans` will go without anybody's help."""


async def find_tracked(target: str, machine: Machine, ledger: Ledger) -> Tracked:
    """Scan all resources, a page at a time."""
    tracked = Tracked()
    after = 0
    while True:
        page = ledger.resources(after, GROUP_MAX)
        for resource in page.items:
            if any(overlaps(each.target, target) for each in resource.cleanups_left):
                _add(tracked, resource, target, machine)
        after = page.next_after
        if not after:
            return tracked
        await asyncio.sleep(0)


def _add(tracked: Tracked, resource: Resource, target: str, machine: Machine) -> None:
    if resource.leases or resource.holds or resource.erasure_id or not machine.will_be_cleaned(resource):
        own = (each.target for each in resource.cleanups_left if overlaps(each.target, target))
        tracked.leased.update(naming.to_path(each, target) if is_within(each, target) else "" for each in own)
        return
    paths = naming.list_files(resource.cleanups_left, target)
    tracked.lives[resource.key] = get_life(resource)
    if is_made_by_survey(resource):
        tracked.orphans.update(paths)
        tracked.waiting_orphans += resource.state is not ResourceState.DEAD_LETTER
    else:
        tracked.ended |= dict.fromkeys(paths, resource.orphaned_ms)

"""Finds the things on trial that the references name: the cluster will delete them, although they are in use.

A trial is a timer. So a resource is on trial unless heartbeats alone hold it: a reader does not end a trial.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass, replace

from garbagetruck.base.kinds import LeaseKind
from garbagetruck.cli.arguments.cleanups import cleanups_in
from garbagetruck.cli.arguments.flags import Invocation, can_ask
from garbagetruck.cli.calling import PAGE_ITEMS_MAX
from garbagetruck.cli.output.advice import command_text
from garbagetruck.client import LeaseState, Truck
from garbagetruck.client.errors import NamespaceNotFound, PermissionDenied


@dataclass(frozen=True, slots=True)
class Trial:
    namespace: str
    resource: str
    command: str
    """Ends the trial, and deletes nothing."""


async def find_trials(
    truck: Truck, invocation: Invocation, handler: str, is_used: Callable[[str], bool]
) -> list[Trial]:
    """In all namespaces that the caller may read. `is_used` judges a target."""
    found: list[Trial] = []
    for namespace in [each.name async for each in truck.namespaces.list()]:
        there = replace(invocation, namespace=namespace)
        with suppress(PermissionDenied, NamespaceNotFound):
            leases = await _trial_leases(truck.in_namespace(namespace), handler, is_used)
            found += (Trial(namespace, name, _ending(there, name, lease_id)) for name, lease_id in leases.items())
    return found


async def _trial_leases(truck: Truck, handler: str, is_used: Callable[[str], bool]) -> dict[str, str]:
    """A lease's id by resource. It is empty if the trial is over, and the resource waits for its cleanup."""
    found = {name: "" async for name in _used_resources(truck, handler, is_used)}
    beating: set[str] = set()
    if found:
        async for lease in truck.list_leases(page_size=PAGE_ITEMS_MAX):
            if lease.resource not in found or lease.state is not LeaseState.ACTIVE:
                continue
            if lease.kind == LeaseKind.HEARTBEAT:
                beating.add(lease.resource)
            elif lease.kind != LeaseKind.TICKET or not found[lease.resource]:
                found[lease.resource] = lease.id
    return {name: lease_id for name, lease_id in found.items() if lease_id or name not in beating}


async def _used_resources(truck: Truck, handler: str, is_used: Callable[[str], bool]) -> AsyncIterator[str]:
    """The node derives their targets again, so that they are spelled like those of the scan."""
    listing, token = truck.resources.list(page_size=PAGE_ITEMS_MAX), ""
    while True:
        page = await listing.page(token)
        doomed = (each for each in page.items if not each.kept_by)
        steps = [(each.name, step) for each in doomed for step in cleanups_in(each) if step.handler == handler]
        answers = await truck.inspect_targets([step for _, step in steps], names_only=True)
        for (name, _), answer in zip(steps, answers, strict=True):
            if answer.target and is_used(answer.target):
                yield name
        if not (token := page.next_page_token):
            return


def _ending(invocation: Invocation, resource: str, lease_id: str) -> str:
    if lease_id:
        return command_text(invocation, "lease release --keep-resource", lease_id)
    yes = " --yes" if can_ask() else ""  # it may be run in a pipe; without a terminal, `command_text` adds the flag
    return command_text(invocation, f"resource forget --reason referenced{yes}", resource)

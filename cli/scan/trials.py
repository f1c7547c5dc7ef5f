"""Finds the things on trial that the references name: the cluster will delete them, although they are in use.

A trial is a timer. So a resource is on trial unless heartbeats alone hold it: a reader does not end a trial. A thing
in doubt after a restore counts whatever its leases are, because its holders may take it for kept.
"""

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from garbagetruck.base.batching import batched
from garbagetruck.base.kinds import LeaseKind
from garbagetruck.base.waits import KEEP_LEASES, LEASE_TO_KEEP
from garbagetruck.cli.arguments.cleanups import cleanups_in
from garbagetruck.cli.arguments.flags import Invocation, can_ask
from garbagetruck.cli.calling import PAGE_ITEMS_MAX
from garbagetruck.cli.output.advice import command_text
from garbagetruck.client import LeaseState, Resource, Truck
from garbagetruck.client.errors import NamespaceNotFound, PermissionDenied

NAMES_PER_COMMAND_MAX = 200
IsUsed = Callable[[str, bool], bool]
"""Judges a target. Its second argument tells whether that is in doubt."""


@dataclass(frozen=True, slots=True)
class Trial:
    namespace: str
    resource: str
    command: str
    """Ends the trial, and deletes nothing."""
    in_doubt: bool = False
    attempted: bool = False
    """It is in doubt, and its cleanup had begun. Such a thing may admit no lease, and is then forgotten instead."""


async def find_trials(truck: Truck, invocation: Invocation, handler: str, is_used: IsUsed) -> list[Trial]:
    """In all namespaces that the caller may read."""
    found: list[Trial] = []
    for namespace in [each.name async for each in truck.namespaces.list()]:
        there = replace(invocation, namespace=namespace)
        within = truck.in_namespace(namespace)
        others = []
        with suppress(PermissionDenied, NamespaceNotFound):
            async for each in _used_resources(within, handler, is_used):
                if each.in_doubt:
                    found.append(_in_doubt(there, each))
                else:
                    others.append(each.name)
            leases = await _trial_leases(within, others)
            found += (Trial(namespace, name, _ending(there, name, lease_id)) for name, lease_id in leases.items())
    return found


async def _trial_leases(truck: Truck, names: list[str]) -> dict[str, str]:
    """A lease's id by resource. It is empty if the trial is over, and the resource waits for its cleanup."""
    found = dict.fromkeys(names, "")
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


async def _used_resources(truck: Truck, handler: str, is_used: IsUsed) -> AsyncIterator[Resource]:
    """The node derives their targets again, so that they are spelled like those of the scan."""
    listing = truck.resources.list(page_size=PAGE_ITEMS_MAX)
    token = ""
    while True:
        page = await listing.page(token)
        doomed = [each for each in page.items if not each.kept_by]
        steps = [(each, step) for each in doomed for step in cleanups_in(each) if step.handler == handler]
        answers = await truck.inspect_targets([step for _, step in steps], names_only=True)
        targets = [(each, answer.target) for (each, _), answer in zip(steps, answers, strict=True)]
        # Another handler may clean the same store.
        targets += [(each, step.target) for each in doomed if each.in_doubt for step in each.steps or (each,)]
        for used in {each.name: each for each, target in targets if target and is_used(target, each.in_doubt)}.values():
            yield used
        if not (token := page.next_page_token):
            return


def _ending(invocation: Invocation, resource: str, lease_id: str) -> str:
    if lease_id:
        return command_text(invocation, "lease release --keep-resource", lease_id)
    yes = " --yes" if can_ask() else ""  # it may be run in a pipe; without a terminal, `command_text` adds the flag
    return command_text(invocation, f"resource forget --reason referenced{yes}", resource)


def _in_doubt(invocation: Invocation, resource: Resource) -> Trial:
    command = command_text(invocation, "lease exec --existing --ttl 30s --keep-resource", resource.name, "true")
    if attempted := bool(resource.attempts or resource.step_outcomes):
        command += f" || {_ending(invocation, resource.name, '')}"
    return Trial(resource.namespace, resource.name, command, in_doubt=True, attempted=attempted)


def keep_commands(invocation: Invocation, trials: Sequence[Trial]) -> Iterator[str]:
    """A few commands in place of those of all things in doubt."""
    names: dict[str, list[str]] = {}
    for each in trials:
        if each.in_doubt and not each.attempted:
            names.setdefault(each.namespace, []).append(each.resource)
    for namespace, of_namespace in names.items():
        there = replace(invocation, namespace=namespace)
        for some in batched(of_namespace, NAMES_PER_COMMAND_MAX):
            yield f"{command_text(there, LEASE_TO_KEEP, *some)} | xargs -r {command_text(there, KEEP_LEASES)}"
    yield from (each.command for each in trials if each.attempted)

"""Finds the resources that the cluster is going to delete, although the application still refers to them.

There are two cases:

- The resource is on *trial*: `resource import` took a timer lease on it, and it is deleted when that lease expires.
  A lease that a reader also holds does not prevent the deletion. So a resource is reported unless it is kept, or has
  only heartbeat leases.
- The resource is *in doubt*: a restore from backup may have lost the record that it was kept. It is reported whatever
  its leases are, because its holders may believe that it is permanent.
"""

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import batched

from garbagetruck.base.kinds import LeaseKind
from garbagetruck.base.waits import KEEP_LEASES, LEASE_TO_KEEP
from garbagetruck.cli.arguments.cleanups import get_record_cleanups
from garbagetruck.cli.arguments.flags import Invocation, can_prompt
from garbagetruck.cli.calling import PAGE_ITEMS_MAX
from garbagetruck.cli.output.advice import format_command
from garbagetruck.client import LeaseState, Resource, Truck
from garbagetruck.client.errors import NamespaceNotFound, PermissionDenied

NAMES_PER_COMMAND_MAX = 200
IsUsed = Callable[[str, bool], bool]
"""A predicate that returns True if the application refers to a cleanup's target.

Its arguments are the target, and whether a restore may have lost a request to keep the resource (`in_doubt`).
"""


@dataclass(frozen=True, slots=True)
class Trial:
    """A resource that the cluster is going to delete, although the application still refers to it."""

    namespace: str
    resource: str
    command: str
    """A shell command that cancels the planned deletion."""
    in_doubt: bool = False
    attempted: bool = False
    """True if the resource may have been kept before a restore, but its cleanup had already started.

    Such a resource may refuse new leases, so `command` falls back to forgetting it.
    """


async def find_pending_deletions_in_use(
    truck: Truck, invocation: Invocation, handler: str, is_used: IsUsed
) -> list[Trial]:
    """Return the referenced resources that are going to be deleted, in all namespaces that the caller may read."""
    found: list[Trial] = []
    for namespace in [each.name async for each in truck.namespaces.list()]:
        there = replace(invocation, namespace=namespace)
        within = truck.in_namespace(namespace)
        others = []
        with suppress(PermissionDenied, NamespaceNotFound):
            async for each in _find_referenced_resources(within, handler, is_used):
                if each.in_doubt:
                    found.append(_describe_resource_in_doubt(there, each))
                else:
                    others.append(each.name)
            leases = await _find_timer_or_ticket_lease_ids(within, others)
            found += (
                Trial(namespace, name, _format_cancel_deletion_command(there, name, lease_id))
                for name, lease_id in leases.items()
            )
    return found


async def _find_timer_or_ticket_lease_ids(truck: Truck, names: list[str]) -> dict[str, str]:
    """Return, for each of the named resources, the id of one of its timer leases, or else of one of its tickets.

    An import, for example, takes timer leases. The id is empty if the resource has no active lease. Resources that have
    only heartbeat leases are left out.
    """
    found = dict.fromkeys(names, "")
    with_heartbeat: set[str] = set()
    if found:
        async for lease in truck.list_leases(page_size=PAGE_ITEMS_MAX):
            if lease.resource not in found or lease.state is not LeaseState.ACTIVE:
                continue
            if lease.kind == LeaseKind.HEARTBEAT:
                with_heartbeat.add(lease.resource)
            elif lease.kind != LeaseKind.TICKET or not found[lease.resource]:
                found[lease.resource] = lease.id
    return {name: lease_id for name, lease_id in found.items() if lease_id or name not in with_heartbeat}


async def _find_referenced_resources(truck: Truck, handler: str, is_used: IsUsed) -> AsyncIterator[Resource]:
    """Yield the resources whose targets the application still refers to, except those that were made permanent.

    The node is asked to compute each target again, so that it is written in the same form as the targets that the scan
    has found.
    """
    listing = truck.resources.list(page_size=PAGE_ITEMS_MAX)
    token = ""
    while True:
        page = await listing.page(token)
        doomed = [each for each in page.items if not each.kept_by]
        steps = [(each, step) for each in doomed for step in get_record_cleanups(each) if step.handler == handler]
        answers = await truck.inspect_targets([step for _, step in steps], names_only=True)
        targets = [(each, answer.target) for (each, _), answer in zip(steps, answers, strict=True)]
        # If a restore may have lost a resource's keep (`in_doubt`), check its targets under all handlers, because
        # several handlers may clean the same store.
        targets += [(each, step.target) for each in doomed if each.in_doubt for step in each.steps or (each,)]
        used_by_name = {each.name: each for each, target in targets if target and is_used(target, each.in_doubt)}
        for used in used_by_name.values():
            yield used
        if not (token := page.next_page_token):
            return


def _format_cancel_deletion_command(invocation: Invocation, resource: str, lease_id: str) -> str:
    """Return the command line that cancels a resource's planned deletion.

    It releases the lease and keeps the resource. If the resource has no lease, it forgets the resource instead.
    """
    if lease_id:
        return format_command(invocation, "lease release --keep-resource", lease_id)
    # The printed command always needs --yes, because it may be run in a pipe. The flag is added here only if there is
    # a terminal, because otherwise `format_command` adds it.
    yes = ["--yes"] if can_prompt() else []
    return format_command(invocation, "resource forget --reason referenced", resource, flags=yes)


def _describe_resource_in_doubt(invocation: Invocation, resource: Resource) -> Trial:
    command = format_command(invocation, "lease exec --existing --ttl 30s --keep-resource", resource.name, "true")
    attempted = bool(resource.attempts or resource.step_outcomes)
    if attempted:
        command += f" || {_format_cancel_deletion_command(invocation, resource.name, '')}"
    return Trial(resource.namespace, resource.name, command, in_doubt=True, attempted=attempted)


def keep_commands(invocation: Invocation, trials: Sequence[Trial]) -> Iterator[str]:
    """Yield shell commands that keep the resources whose earlier keep may have been lost in a restore.

    One command covers many resources, but a resource whose cleanup was already attempted gets its own.
    """
    names: dict[str, list[str]] = {}
    for each in trials:
        if each.in_doubt and not each.attempted:
            names.setdefault(each.namespace, []).append(each.resource)
    for namespace, of_namespace in names.items():
        there = replace(invocation, namespace=namespace)
        for some in batched(of_namespace, NAMES_PER_COMMAND_MAX):
            yield f"{format_command(there, LEASE_TO_KEEP, *some)} | xargs -r {format_command(there, KEEP_LEASES)}"
    yield from (each.command for each in trials if each.attempted)

"""Resolves a machine's name to its host id, for `cleanup discard --host`.

A name is accepted only if exactly one known host id has that full name, because discarding the wrong host would make
the cluster forget that host's files.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import NoReturn

from garbagetruck.base.hosts import get_host_id_label, make_label_from_hostname, make_label_from_node_name
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.calling import PAGE_ITEMS_MAX, build_client
from garbagetruck.cli.commands.handler import read_handlers
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.render import fail
from garbagetruck.client import Resource, Truck

HOSTS_SHOWN_MAX = 10


async def find_host(truck: Truck, invocation: Invocation, name: str) -> str:
    """Return the id of the only host with this name. If there is no unique match, print the candidates and exit."""
    handlers, sees_all = await read_handlers(truck)
    connected = {worker.host for each in handlers for worker in each.workers}
    known = (connected | await _fetch_hosts_with_resources(truck, invocation)) - {""}

    def fail_with_candidates(problem: str, hosts: Iterable[str]) -> NoReturn:
        shown = [f"{each} (connected)" if each in connected else each for each in hosts][:HOSTS_SHOWN_MAX]
        remedy = f"give the whole id of a host, such as: {', '.join(shown)}" if shown else "no host has any resources"
        fail(f"--host: {problem}; {remedy}", Exit.USAGE)

    named = sorted(each for each in known if get_host_id_label(each) == make_label_from_node_name(name))
    if not named:
        short = make_label_from_hostname(name)
        if similar := sorted(each for each in known if get_host_id_label(each) == short):
            fail_with_candidates(
                f"no host id has the full name {name!r}, and a similar id may belong to another machine", similar
            )
        fail_with_candidates(
            f"{name!r} is neither the id nor the name of a known host", sort_prefix_matches_first(known, short)
        )
    if len(named) > 1:
        fail_with_candidates(f"{len(named)} hosts have the name {name!r}", named)
    if not sees_all:
        fail_with_candidates(f"your grant does not show whether another host has the name {name!r}, too", named)
    return named[0]


def sort_prefix_matches_first(hosts: Iterable[str], typed: str) -> list[str]:
    """Sort host ids alphabetically, but put those that start with `typed` first."""
    return sorted(hosts, key=lambda each: (not each.startswith(typed), each))


def get_cleanup_host_ids(resource: Resource) -> set[str]:
    """Return the ids of the hosts on which the resource's unfinished cleanups would run.

    The set includes "" if a cleanup is not tied to a host.
    """
    if resource.cleanup is None:
        return set()
    left = [(each.cleanup, each.target) for each in resource.steps if not each.done]
    left = left or [(resource.cleanup, resource.target)]
    return {cleanup.parameters.get("host", "") if target.startswith("worker:") else "" for cleanup, target in left}


async def _fetch_hosts_with_resources(truck: Truck, invocation: Invocation) -> set[str]:
    """Return the ids of all hosts that have resources.

    Every namespace is read, even with -n, because another host with the same name may use a different namespace.
    """
    hosts = set[str]()
    for namespace in [each.name async for each in truck.namespaces.list()]:
        async with build_client(replace(invocation, namespace=namespace)) as there:
            async for resource in there.resources.list(page_size=PAGE_ITEMS_MAX):
                hosts |= get_cleanup_host_ids(resource)
    return hosts

"""Tells users when they gave a path where a command takes a resource's name, or a name where it takes a path.

Only `resource explain` goes on with the resource that is found. Every other command only names it.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from garbagetruck.base.printing import printable
from garbagetruck.base.targets import is_from_current_folder, is_location
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.calling import is_cleaned_or_untracked, is_only_about_rows, locate_resource, run_with_client
from garbagetruck.cli.output.advice import format_inline_command
from garbagetruck.cli.output.render import Fields, print_note
from garbagetruck.cli.searching import print_files_of_search
from garbagetruck.client import Story, Truck
from garbagetruck.client.errors import GarbageTruckError, Refused


async def locate_after_error(
    invocation: Invocation, truck: Truck, error: GarbageTruckError
) -> tuple[Invocation, Story] | None:
    """Search for the thing that `explain` has not found under the typed name.

    A relative path starts at the current folder. If there is no such file, it starts at the root in which the node has
    found something, and whose target `error` names.
    """
    found = await locate_resource(invocation, truck)
    if found is None and "target" in error.metadata and not _exists_here(invocation.resource):
        there = replace(invocation, namespace=error.metadata["owner_namespace"], resource=error.metadata["target"])
        with suppress(GarbageTruckError):
            found = there, await truck.in_namespace(there.namespace).resources.explain(there.resource)
    return found


async def warn_if_name_is_target(truck: Truck, name: str, protection: str) -> None:
    if mistake := await describe_name_that_is_target(truck, name, protection):
        print_note(f"Warning: {mistake}.")


async def describe_name_that_is_target(
    truck: Truck, name: str, protection: str, *, timeout: float | None = None
) -> str:
    """Describe the mistake if `name` is a path or URL which another resource's cleanup deletes, or else return "".

    `protection` is "lease" or "hold".
    """
    location = _to_location(name)
    if not is_location(location):
        return ""
    try:
        story = await truck.resources.explain(location, timeout=timeout)
    except GarbageTruckError:  # the caller may not be allowed to read
        return ""
    if _is_protected_by_path(story, protection):
        return ""
    if story.owner and not story.is_by_target:
        owner = story.owner
    elif story.resource is not None and not is_cleaned_or_untracked(story):
        owner = story.resource.name
    else:
        return ""
    if owner == name:
        return ""
    return (
        f"a {protection} protects a name, not a path. {name} belongs to the resource {owner},"
        f" so {protection} that one to protect it"
    )


def _is_protected_by_path(story: Story, protection: str) -> bool:
    """Return True if the path has worked although another resource has it, as it does for a file that rows hold."""
    if story.is_by_target:
        return protection == "hold"  # It was placed although no resource has this name.
    return story.resource is not None and story.resource.only_protects


def _to_location(name: str) -> str:
    return os.path.realpath(name) if is_from_current_folder(name) else name


def _exists_here(name: str) -> bool:
    return not is_location(name) and os.path.lexists(name)


@contextmanager
def hints_if_empty(
    invocation: Invocation,
    shape: Callable[[Any], Fields],
    *,
    names: Sequence[str] = (),
    target: str = "",
    search: str = "",
) -> Iterator[Callable[[Any], Fields]]:
    """Yield a `shape` for `print_listing`. If it is given no row, call `print_hints_for_no_match` after the block.

    `search` is the text of a search, which may also name a file that has no resource.
    """
    has_rows = False

    def shape_and_note_row(record: Any) -> Fields:
        nonlocal has_rows
        has_rows = True
        return shape(record)

    yield shape_and_note_row
    if search and not invocation.page_token:
        print_files_of_search(invocation, search, has_rows=has_rows)
    if not has_rows:
        print_hints_for_no_match(invocation, names=names, target=target)


def print_hints_for_no_match(invocation: Invocation, *, names: Sequence[str] = (), target: str = "") -> None:
    """After a search has found nothing, say so if it may have taken a path for a name, or a name for a path.

    `invocation.resource` is the whole name that was searched for, and `names` are the other texts that were compared
    with names. `target` is the text that was compared with targets.
    """
    is_known = bool(invocation.resource) and run_with_client(invocation, partial(print_owner_of_path, invocation))
    if not is_known:
        for text in filter(is_location, filter(None, (invocation.resource, *names))):
            print_note(
                f"{printable(text)} was compared with the names of resources, not with their paths."
                " `cleanup list` and `cleanup history` search paths with --target, and `resource explain` takes one."
            )
        if invocation.resource and not is_location(invocation.resource):
            print_note(
                f"{printable(invocation.resource)} was compared with the names of resources. For a file's name or a"
                " row's value, `cleanup history` has --target, and `resource list` has --search."
            )
    if target and not is_location(target):
        print_note("--target was compared with paths and other targets, not with the names of resources.")


async def print_owner_of_path(invocation: Invocation, truck: Truck) -> bool:
    """If the command's resource is really the path or URL of another resource, say so.

    Return True if the cluster knows the resource or the path.
    """
    if (found := await _find_story(invocation, truck)) is None:
        return False
    there, story = found
    if is_only_about_rows(story):
        print_note(f"{printable(there.resource)}: {printable(story.summary)}.")
        return False
    name = story.owner or there.resource
    is_as_typed = (there.namespace, name) == (invocation.namespace, invocation.resource)
    if story.is_by_target or not is_as_typed:
        owner = "something that was kept" if story.is_by_target and not story.owner else printable(name)
        print_note(
            f"{printable(invocation.resource)} was taken as a resource's name. As a path or URL, it belongs to {owner}"
            f" in namespace {there.namespace}; see {format_inline_command(there, 'resource explain', name)}."
        )
    return True


async def warn_that_rows_still_decide(truck: Truck, name: str) -> None:
    """Before the cluster forgets a resource, warn about each of its files that a deleted row would still delete."""
    with suppress(Refused):  # the command itself reports a missing resource or permission
        story = await truck.resources.explain(name)
        is_permanent = story.resource is None or bool(story.resource.kept_by)
        for each in () if is_permanent else story.rows:
            may_have_row = each.is_held or each.undo_left_ms is not None or each.problem  # a folder in a place has none
            if may_have_row and not (each.is_folder or each.is_excepted):
                print_note(
                    f"Warning: rows hold the files of {printable(each.place)}, so {printable(each.target)} is still"
                    " deleted after its last row has gone. Only a keep or a hold prevents that."
                )


async def _find_story(invocation: Invocation, truck: Truck) -> tuple[Invocation, Story] | None:
    if is_location(invocation.resource):
        with suppress(GarbageTruckError):
            return invocation, await truck.resources.explain(invocation.resource)
    return await locate_resource(invocation, truck)

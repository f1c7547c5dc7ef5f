"""Completes `resource list --search` with the files that have no resource, such as those that rows hold.

The notes go to the standard error, so that a script reads only resources.
"""

from dataclasses import replace
from functools import partial

from garbagetruck.base.printing import printable
from garbagetruck.base.searches import NOT_SEARCHED_FOR_GRANT, to_mere_value
from garbagetruck.base.targets import is_location
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.calling import may_read_name, run_with_client
from garbagetruck.cli.output.advice import format_inline_command
from garbagetruck.cli.output.render import print_note
from garbagetruck.client import Story, Truck
from garbagetruck.client.errors import InvalidArgument, ResourceNotFound


def print_files_of_search(invocation: Invocation, text: str, *, has_rows: bool) -> None:
    """Say what the text means as a path or a row's value, and what was not searched."""
    notes, limits = run_with_client(invocation, partial(_describe_files, invocation, text), locates=False)
    for each in (*notes, *limits):
        print_note(printable(each))
    if not (has_rows or notes or invocation.all_namespaces):
        print_note(f"Only the resources of namespace {invocation.namespace} were searched; -A searches all namespaces.")


async def _describe_files(invocation: Invocation, text: str, truck: Truck) -> tuple[list[str], list[str]]:
    """Return sentences about the files that were found, and sentences about the limits of the search."""
    namespace = await _choose_namespace(invocation, text, truck)
    if not namespace:
        return [], [f"Note: {NOT_SEARCHED_FOR_GRANT}."]
    there = replace(invocation, namespace=namespace)
    try:
        story = await truck.in_namespace(namespace).resources.explain(text)
    except InvalidArgument:  # The text is too long for a name.
        return [], []
    except ResourceNotFound as error:
        if "unsearched" in error.metadata:
            return [], [f"Note: {error.metadata['unsearched']}."]
        if "target" not in error.metadata:
            return [], []
        there = replace(invocation, namespace=error.metadata["owner_namespace"])
        story = await truck.in_namespace(there.namespace).resources.explain(error.metadata["target"])
    notes = _describe_story(invocation, there, text, story)
    if is_location(text) or (story.rows and story.resource is None and not story.kept):
        return notes, []
    more, limits = await _describe_value(invocation, text, truck)
    return [*notes, *more], limits


async def _describe_value(invocation: Invocation, text: str, truck: Truck) -> tuple[list[str], list[str]]:
    """Search the places for a text that also names something else."""
    value = to_mere_value(text)
    namespace = await _choose_namespace(invocation, value, truck)
    if not namespace:
        return [], [f"Note: {NOT_SEARCHED_FOR_GRANT}."]
    try:
        story = await truck.in_namespace(namespace).resources.explain(value)
    except (InvalidArgument, ResourceNotFound) as error:
        return [], [f"Note: {error.metadata['unsearched']}."] if "unsearched" in error.metadata else []
    there = replace(invocation, namespace=namespace)
    return _describe_story(invocation, there, text, story) if story.rows else [], []


def _describe_story(invocation: Invocation, there: Invocation, text: str, story: Story) -> list[str]:
    is_tracked = story.resource is not None and story.resource.state != "cleaned"
    is_listed = is_tracked and (invocation.all_namespaces or there.namespace == invocation.namespace)
    if is_listed:
        return []
    names = [each.target for each in story.rows] or [story.owner or text]
    commands = " or ".join(format_inline_command(there, "resource explain", each) for each in names)
    return [f"{text}: {story.summary}. See {commands}."]


async def _choose_namespace(invocation: Invocation, text: str, truck: Truck) -> str:
    """Return a namespace in which the caller may ask about the text, or "". The cluster would record a denial."""
    names = [each.name async for each in truck.namespaces.list()] if invocation.all_namespaces else []
    who = await truck.access.who()
    grant = who.grant if who.mode != "off" else None
    allowed = (each for each in names or [invocation.namespace] if grant is None or may_read_name(grant, each, text))
    return next(allowed, "")

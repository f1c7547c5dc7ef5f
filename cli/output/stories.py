"""The output of `resource explain`, as text and as JSON."""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from garbagetruck.base.durations import format_duration, format_remaining
from garbagetruck.base.kinds import LeaseKind
from garbagetruck.base.outlooks import (
    describe_expected_end,
    describe_fate,
    list_causes,
    list_remedies,
    mark_severity,
)
from garbagetruck.base.printing import format_moment
from garbagetruck.cli.arguments.flags import Invocation, Output
from garbagetruck.cli.output import events, shapes
from garbagetruck.cli.output.advice import add_full_commands, format_erasing_advice, format_inline_command
from garbagetruck.client import Event, ExpectedEnd, LeaseSummary, Resource, ResourceState, Story

TRASH_MAY_DIFFER = (
    "It may have been restored or purged since. To see what is in the trash: garbagetruck trash list --root ROOT"
)


def get_explained_name(asked: str, story: Story) -> str:
    """Return the name of the resource that the story is about. If `asked` is a path, that may be another name."""
    return story.owner if story.is_by_target and story.owner else asked


def explanation_to_json(name: str, story: Story) -> shapes.Fields:
    """Return the JSON output of `resource explain`."""
    fields: shapes.Fields = {"name": name} | shapes.to_json(story)
    if story.resource is not None:
        fields["resource"]["leases"] = [_active_lease_to_json(each, story.clock_ms) for each in story.resource.leases]
    return fields | {"ended_leases": [_ended_lease_to_json(each, story.clock_ms) for each in story.ended_leases]}


def _active_lease_to_json(lease: LeaseSummary, clock_ms: int) -> shapes.Fields:
    """Convert an active lease into JSON values."""
    return shapes.to_json(lease) | {
        "created_at": shapes.format_utc_or_none(lease.created_wall_ms),
        "renewed_ago_ms": clock_ms - lease.renewed_ms,
        "ends_ms": lease.renewed_ms + lease.ttl_ms,
    }


def _ended_lease_to_json(lease: LeaseSummary, clock_ms: int) -> shapes.Fields:
    return shapes.to_json(lease) | {
        "created_at": shapes.format_utc_or_none(lease.created_wall_ms),
        "ended_ms": lease.ended_ms,  # this and `end_reason` are never null for an ended lease
        "ended_at": shapes.format_utc_or_none(lease.ended_wall_ms),
        "ended_ago_ms": clock_ms - lease.ended_ms,
        "end_reason": lease.end_reason,
        "lived_ms": lease.ended_ms - lease.created_ms if lease.created_ms else None,
    }


def format_explanation_lines(invocation: Invocation, story: Story) -> list[str]:
    """Return the text output of `resource explain` for the invocation's resource, line by line."""
    trash_times = {each.trash_until_wall_ms for each in (*story.history, story.resource) if each is not None} - {0}
    lines = [f"{invocation.resource}: {_with_local_trash_time(story.summary, trash_times)}"]
    invocation = replace(invocation, resource=get_explained_name(invocation.resource, story))
    if trash_times and not story.rows:  # the story of a place's file says whether that is there
        lines.append(TRASH_MAY_DIFFER)
    if story.kept:
        when = f" on {shapes.format_unix_ms_as_local_time(story.kept_wall_ms)}" if story.kept_wall_ms else ""
        what = "It" if story.is_by_target and story.resource is None else "A thing of this name"
        lines += ["", f"{what} was kept{when}, and is not cleaned. {format_erasing_advice(invocation)}"]
    resource = story.resource
    if resource is not None:
        lines += ["", *_format_cleanup(invocation, resource), *_format_outlook(invocation, story, resource)]
    held = resource.leases if resource is not None else ()
    if held or story.ended_leases:
        lines += ["", "Leases:"]
        lines += [
            f"  {_format_lease_identity(each)}  {_describe_ended_lease(each, story.clock_ms)}"
            for each in story.ended_leases
        ]
        lines += [f"  {_format_lease_identity(each)}  {_describe_active_lease(each, story.clock_ms)}" for each in held]
    if story.history:
        lines += ["", "History:", *map(_format_event, story.history)]
    return lines


def _format_event(event: Event) -> str:
    parts = (
        events.format_event_time(event),
        event.type,
        shapes.format_outcomes(event),
        event.holder,
        events.format_event_detail(event),
    )
    return "  " + "  ".join(filter(None, parts))


def _with_local_trash_time(summary: str, trash_times: Iterable[int]) -> str:
    """If the summary begins with the end of a stay in the trash, return it with that time as the other lines show it.

    The rest of the summary stays as it is, because it may contain a user's text.
    """
    for until_ms in trash_times:
        beginning = f"in the trash until {format_moment(until_ms)}"
        if summary.startswith(beginning):
            here = shapes.describe_trash_status({"trash_until_at": shapes.format_utc_or_none(until_ms)})
            return here + summary.removeprefix(beginning)
    return summary


def _format_field(label: str, text: str) -> str:
    return f"  {label:<9} {text}"


def _format_cleanup(invocation: Invocation, resource: Resource) -> Iterator[str]:
    """Yield the lines that show what the resource's cleanups delete, and how often they were tried."""
    if resource.only_protects:
        yield _format_field("protects", resource.target)
    elif resource.steps:
        for number, each in enumerate(shapes.to_json(resource)["steps"], 1):
            step = f"{each['handler']} on {each['target']}{shapes.format_step_outcome(each)}"
            yield _format_field(f"cleanup {number}", step)
    elif resource.cleanup is not None:
        yield _format_field("cleanup", f"{resource.cleanup.handler} on {resource.target}")
    if invocation.output is Output.WIDE:
        created = f"the resource was created with token {resource.generation}"
        yield _format_field("token", f"{resource.fencing_token} ({created})")
        yield _format_field("attempts", str(resource.attempts))
        if resource.state is not ResourceState.CLEANED:  # the record of a cleaned resource does not store the grace
            yield _format_field("grace", format_duration(resource.grace_ms))


def _format_outlook(invocation: Invocation, story: Story, resource: Resource) -> Iterator[str]:
    """Yield the lines that say when a tracked resource goes, what else it waits for, and what an operator can do."""
    end = resource.expected_end
    if end is None:
        return
    outlook = describe_fate(resource, story.rows, shapes.format_unix_ms_as_local_time)
    causes = list_causes(end, story.obstacles, story.summary)
    for each in causes:
        is_deciding = each is causes[0]
        title = outlook.brief if is_deciding else each.row.title
        text = title + mark_severity(each.row.severity)
        if each.description:
            text += f": {each.description}"
        if is_deciding or each.description or each.advice:
            yield _format_field("ends" if is_deciding else "also", add_full_commands(invocation, text, each.advice))
    said = " ".join([story.summary, *(each.description for each in causes)])
    if resource.last_error not in said:
        yield _format_field("error", resource.last_error)
    for remedy in list_remedies(causes):
        yield _format_field("remedy", remedy)
    if resource.erasure:
        cancel = format_inline_command(invocation, "erase --cancel", resource.name)
        yield _format_field("erasure", f"to cancel it, run {cancel}")


def describe_expected_deletion(end: ExpectedEnd) -> str:
    """Describe when and why a resource is expected to be deleted, as a phrase that follows the word "ends"."""
    return f"{describe_expected_end(end, shapes.format_unix_ms_as_local_time).brief}: {end.description}"


def _format_lease_identity(lease: LeaseSummary) -> str:
    return f"{lease.holder}  {lease.id}  token {lease.fencing_token}"


def _describe_ended_lease(lease: LeaseSummary, clock_ms: int) -> str:
    lived_ms = lease.created_wall_ms and lease.ended_wall_ms - lease.created_wall_ms
    lived_ms = lived_ms or lease.ended_ms - lease.created_ms
    lived = f", {_format_whole_seconds(lived_ms)} after it was acquired" if lease.created_ms else ""
    when = (
        shapes.format_unix_ms_as_local_time(lease.ended_wall_ms)
        or f"{_format_whole_seconds(clock_ms - lease.ended_ms)} ago"
    )
    return f"{lease.end_reason} {when}{lived}"


def _describe_active_lease(lease: LeaseSummary, clock_ms: int) -> str:
    if lease.set_aside:
        left = _format_whole_seconds(lease.remaining_ms)
        return f"a {lease.kind}, set aside by the erasure; if that is cancelled, it protects for {left} more"
    if lease.kind == LeaseKind.TICKET:
        return f"ends in {_format_whole_seconds(lease.remaining_ms)}, or when its receiver ends it"
    ends = f"ends in {_format_whole_seconds(lease.remaining_ms)} unless it is renewed"
    if lease.kind == LeaseKind.TIMER:
        return f"a timer, {ends}"
    what = f"session {lease.session_id} renewed" if lease.session_id else "renewed"
    return f"{what} {_format_whole_seconds(clock_ms - lease.renewed_ms)} ago, {ends}"


def _format_whole_seconds(span_ms: int) -> str:
    """Format a duration, rounded down to whole seconds. A negative duration is shown as zero."""
    return format_remaining(max(0, span_ms) // 1_000 * 1_000)

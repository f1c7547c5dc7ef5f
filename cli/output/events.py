"""Formats the times and details of events for human readers. The JSON output shows the stored values instead."""

from garbagetruck.base import wording
from garbagetruck.base.durations import format_duration, format_remaining
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.render import format_local_time
from garbagetruck.client import Event


def format_event_time(event: Event) -> str:
    """Format an event's time as local time, or as cluster time if its wall-clock time is unknown."""
    return format_local_or_cluster_time(shapes.format_utc_or_none(event.at_wall_ms), event.at_ms)


def format_local_or_cluster_time(at: str | None, clock_ms: int | None) -> str:
    """Format the ISO timestamp `at` as local time, or else the cluster time `clock_ms`. Return "" if both are unknown.

    `at` is None for a record that was stored without a wall-clock time.
    """
    return format_local_time(at) or (f"cluster time {format_remaining(clock_ms)}" if clock_ms else "")


def format_event_detail(event: Event) -> str:
    """Return an event's detail in readable form.

    Only a few event types store raw fields such as `due_ms=17624`, or what a row once said. Other details may contain
    text from a user, and are returned unchanged.
    """
    if event.type == "resource_orphaned" and (due_ms := wording.read_ms(event.detail, "due_ms")) is not None:
        return _describe_due_time(due_ms, event.at_ms)
    if event.type == "stories_bounded" and (age_ms := wording.read_ms(event.detail, "age_ms")) is not None:
        return f"history is kept for {format_duration(age_ms)}"
    if event.type == "resource_forgotten" and wording.is_left_to_rows(event.detail):
        return wording.LEFT_TO_ROWS
    return event.detail.replace("_", "-").replace("=", " ") if event.type == "limits_set" else event.detail


def _describe_due_time(due_ms: int, at_ms: int) -> str:
    if not due_ms:
        return "kept, so no cleanup is due"
    return f"cleanup due in {format_remaining(due_ms - at_ms)}" if due_ms > at_ms else "cleanup due at once"

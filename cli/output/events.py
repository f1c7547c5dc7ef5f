"""Words the times and details of events for people. JSON shows them as the cluster stores them."""

from garbagetruck.base import wording
from garbagetruck.base.durations import format_duration, format_remaining
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.render import local_time
from garbagetruck.client import Event


def time_of(event: Event) -> str:
    return time_or_cluster_time(shapes.moment(event.at_wall_ms), event.at_ms)


def time_or_cluster_time(at: str | None, clock_ms: int | None) -> str:
    """`at` is from the JSON output. A cluster of version 0.1 did not record it. Empty if neither is known."""
    return local_time(at) or (f"cluster time {format_remaining(clock_ms)}" if clock_ms else "")


def detail_of(event: Event) -> str:
    """Only these three types store fields such as `due_ms=17624`. Other details may quote a user, and stay."""
    if event.type == "resource_orphaned" and (due_ms := wording.read_ms(event.detail, "due_ms")) is not None:
        return _due(due_ms, event.at_ms)
    if event.type == "stories_bounded" and (age_ms := wording.read_ms(event.detail, "age_ms")) is not None:
        return f"history is kept for {format_duration(age_ms)}"
    return event.detail.replace("_", "-").replace("=", " ") if event.type == "limits_set" else event.detail


def _due(due_ms: int, at_ms: int) -> str:
    if not due_ms:
        return "kept, so no cleanup is due"
    return f"cleanup due in {format_remaining(due_ms - at_ms)}" if due_ms > at_ms else "cleanup due at once"

"""Notices about erasures that have not ended soon."""

from collections import defaultdict
from collections.abc import Callable, Iterator

from garbagetruck.base.commands import argument_words
from garbagetruck.base.durations import format_remaining
from garbagetruck.base.plurals import counted
from garbagetruck.base.units import MINUTE_MS
from garbagetruck.base.waits import ERASING, Severity, Wait
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import Erasure
from garbagetruck.cluster.notices.notice import OVERDUE_MS_MAX, Notice, format_command

ERASURE_QUIET_MS = MINUTE_MS
"""How long an erasure may wait before a notice mentions it. It becomes a warning after `OVERDUE_MS_MAX`."""


def build_erasure_notices(machine: Machine, clock_ms: int, may_name: Callable[[str], bool]) -> Iterator[Notice]:
    """Yield a notice for each namespace with erasures that have waited for a while."""
    for waiting in group_erasures(machine, clock_ms).values():
        yield _build_erasure_notice(waiting, clock_ms, may_name)


def group_erasures(machine: Machine, clock_ms: int) -> dict[str, list[Erasure]]:
    """Return the erasures that have waited for a while by namespace, the oldest first."""
    groups = defaultdict(list)
    for each in machine.list_erasures():
        if clock_ms - each.requested_ms >= ERASURE_QUIET_MS:
            groups[each.namespace].append(each)
    return groups


def _build_erasure_notice(waiting: list[Erasure], clock_ms: int, may_name: Callable[[str], bool]) -> Notice:
    """Build the notice for the erasures of one namespace that have waited for a while. The oldest comes first."""
    oldest = waiting[0]
    name = oldest.namespace
    age_ms = clock_ms - oldest.requested_ms
    number = counted(len(waiting), "overdue erasure")
    text = f"namespace {name} has {number}; the oldest has waited for {format_remaining(age_ms)}"
    look = format_command("resource list", "-n", name, "--state", ERASING)
    if may_name(name):
        text += f", and is that of {oldest.name}"
        if len(waiting) > 1:
            text += f"; `resource list --state {ERASING}` lists them all"
        look = format_command("resource explain", "-n", name, *argument_words(oldest.name))
    severity = Severity.WARNING if age_ms > OVERDUE_MS_MAX else Severity.INFO
    return Notice(Wait.ERASURE, text, look, namespace=name, raised_to=severity)

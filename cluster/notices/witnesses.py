"""Notices about orphans whose files a program still has locked."""

from collections.abc import Callable, Iterator
from itertools import groupby
from operator import attrgetter

from garbagetruck.base.commands import argument_words
from garbagetruck.base.durations import format_remaining
from garbagetruck.base.waits import IN_USE_RISK, Severity, Wait
from garbagetruck.cluster.machine.reads import Queries
from garbagetruck.cluster.notices.notice import LIST, Notice, format_command


def build_locked_orphan_notices(machine: Queries, clock_ms: int, may_name: Callable[[str], bool]) -> Iterator[Notice]:
    """Yield a notice for each namespace with orphans whose files are still locked long after their last lease ended."""
    # An erasure has a notice of its own, and `cleanup now` does not overrule a lock for it.
    locked = (each for each in machine.long_locked_orphans() if not each.erasure_id)
    for name, group in groupby(sorted(locked, key=attrgetter("namespace")), attrgetter("namespace")):
        oldest, *others = group
        is_named = may_name(name)
        subject = oldest.name if is_named else "a thing"
        more = f", and so are {len(others)} more" if others else ""
        text = (
            f"{subject} in namespace {name} is still locked, {format_remaining(clock_ms - oldest.orphaned_ms)} after"
            f" its last lease ended{more}. A program is still inside its `with` block, or its child process is still"
            f" running; end that process. If you force the cleanup instead, the thing is deleted, {IN_USE_RISK}"
        )
        go_on = ""
        if is_named:
            go_on = format_command("cleanup now", "-n", name, "--reason", "not in use", *argument_words(oldest.name))
        look = format_command(LIST, "-n", name, "--outcome", "not_yet")
        yield Notice(Wait.NOT_YET, text, look, go_on, name, raised_to=Severity.WARNING)

"""Notices about open breakers, which stop the cleanups of a handler that keeps failing."""

from collections.abc import Iterator

from garbagetruck.base.commands import argument_words
from garbagetruck.base.durations import format_remaining
from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine.reads import Queries
from garbagetruck.cluster.notices.notice import Notice, format_command, format_list_cleanups_command


def build_open_breaker_notices(machine: Queries, clock_ms: int) -> Iterator[Notice]:
    """Yield a notice for each handler whose breaker is open."""
    for each in machine.breakers():
        text = f"the breaker of handler {each.handler} is open: {each.reason}; it closes when a trial cleanup succeeds"
        if each.trial_ms > clock_ms:
            text += f", and the next trial is in {format_remaining(each.trial_ms - clock_ms)}"
        go_on = format_command("cleanup close-breaker", *argument_words(each.handler))
        yield Notice(Wait.BREAKER, text, format_list_cleanups_command(each.handler), go_on, handler=each.handler)

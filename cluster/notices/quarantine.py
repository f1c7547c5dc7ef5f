"""Notices about the wait after a restore."""

from collections.abc import Iterator

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.waits import END_WAIT_RISK, Wait
from garbagetruck.cluster.machine.reads import Queries
from garbagetruck.cluster.notices.notice import LIST, RESUME, Notice, format_command, format_end_time


def build_restore_wait_notices(machine: Queries, clock_ms: int) -> Iterator[Notice]:
    """Yield notices about cleanups that wait after a restore, because leases may have been lost.

    These waits end by themselves, so the notices are informational.
    """

    def make_notice(left_ms: int, text: str, look: str, go_on: str = "", namespace: str = "") -> Notice:
        ends_ms = 0 if machine.cleanups_paused else machine.clock_ms + left_ms
        if ends_ms:
            text += format_end_time(ends_ms, clock_ms)
        else:
            text += f", for up to {format_remaining(left_ms)} after cleanups are resumed"
        if go_on:
            text += f"; {END_WAIT_RISK}"
        return Notice(Wait.RESTORED, text, look, go_on, namespace, ends_ms=ends_ms)

    exception = ", except those of new temporary things," if machine.was_restored_recently else ""
    waits_ms = {each.name: machine.wait_left_ms(each.name) or 0 for each in machine.namespaces()}
    for_all_ms = machine.quarantine_left_ms
    if for_all_ms and for_all_ms > min(waits_ms.values(), default=for_all_ms):
        for_all_ms = None  # an operator has ended the wait of one namespace, so no wait applies to all
    if for_all_ms:  # 0 if the backup had only timer leases: the wait is then set per namespace
        text = f"the cluster was restored, so cleanups{exception} wait for holders whose leases are not in the backup"
        yield make_notice(for_all_ms, text, format_command(LIST, "-A"))
    in_doubt = machine.count_in_doubt()
    for name, left_ms in waits_ms.items():
        if left_ms > (for_all_ms or 0):
            text = f"cleanups in namespace {name}{exception} wait for tickets and timers that the restore may have lost"
            go_on = "" if name in in_doubt else format_end_wait_command("-n", name)
            yield make_notice(left_ms, text, format_command("cleanup preview", "-n", name), go_on, name)


def format_end_wait_command(*scope: str) -> str:
    """Return the command that ends the wait after a restore. `scope` is the flags that select the namespaces."""
    return format_command(RESUME, *scope, "--end-wait", "--reason", "not needed")

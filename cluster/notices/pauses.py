"""Notices about cleanups that are paused, in the whole cluster or in a namespace."""

from collections.abc import Iterator

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine.reads import Queries
from garbagetruck.cluster.machine.records import sentences
from garbagetruck.cluster.machine.references import stopgaps
from garbagetruck.cluster.notices.notice import LIST, RESUME, Notice, format_command


def build_cluster_pause_notices(machine: Queries) -> Iterator[Notice]:
    """Yield a notice if the cleanups of the whole cluster are paused."""
    if machine.cleanups_paused:
        reason = sentences.format_pause_reason(machine.cleanups_pause_reason)
        text = f"cleanups are paused in the whole cluster: {reason or 'no reason given'}"
        yield Notice(Wait.PAUSED, text, format_command(LIST, "-A"), format_command(RESUME, "-A"))


def build_namespace_pause_notices(machine: Queries) -> Iterator[Notice]:
    """Yield a notice for each namespace whose own cleanups are paused."""
    for each in machine.namespaces():
        if each.paused:
            reason = each.pause_reason or "no reason given"
            if stopgaps.is_pause_for_place(reason):  # its stored advice may be out of date
                reason = "a node paused them to protect a declared place during an upgrade"
            text = f"cleanups are paused in namespace {each.name}: {reason}"
            look = format_command(LIST, "-n", each.name)
            yield Notice(Wait.PAUSED, text, look, format_command(RESUME, "-n", each.name), each.name)

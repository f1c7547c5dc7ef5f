"""Notices about holders that have gone silent, and for which the cluster still waits."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from statistics import median

from garbagetruck.base.commands import argument_words
from garbagetruck.base.durations import format_remaining
from garbagetruck.base.plurals import counted
from garbagetruck.base.units import MINUTE_MS
from garbagetruck.base.waits import CLOSE_IF_SILENT, CLOSE_IF_SILENT_RISK, Severity, Wait
from garbagetruck.cluster.machine.holders import Silence, group_by_host
from garbagetruck.cluster.machine.holders.brakes import FLEET
from garbagetruck.cluster.machine.reads import Queries
from garbagetruck.cluster.machine.records import IdleLoss
from garbagetruck.cluster.notices.notice import Notice, format_command, format_end_time

# The alerts in deploy/prometheus use the same value.
SILENT_MS_MAX = 5 * MINUTE_MS
"""How long holders may stay silent in a suspected network failure before the notice about them becomes critical."""
SILENCES_SHOWN_MAX = 5
"""The most machines with silent holders that get their own notice in one namespace.

Further machines are shown once the earlier notices have gone.
"""
SESSIONS_NAMED_MAX = 200
"""The most silent sessions of one machine that a notice lists. Further sessions are shown once those have ended."""


def build_silent_holder_notices(machine: Queries, clock_ms: int) -> Iterator[Notice]:
    """Yield notices about silent holders, which have stopped renewing but are not known to have exited.

    An operator has to act only if the silence suggests a network failure. The brake would reveal such a failure only
    once the holders' leases expire, so these notices report it earlier.
    """
    silences = _group_by_namespace(machine.silent_sessions())
    idle = _group_by_namespace(machine.silent_idle_holders())
    together = machine.count_holders_silent_together()
    for name in sorted({*silences, *idle}):
        machines = group_by_host(silences[name])
        if name in together or FLEET in together:
            simultaneous = together.get(name) or f"{together[FLEET]} across all namespaces"
            yield _summarise_silent_holders(machine, silences[name], idle[name], clock_ms, cut=str(simultaneous))
        elif len(machines) > SILENCES_SHOWN_MAX:
            yield _summarise_silent_holders(machine, silences[name], [], clock_ms)
        for sessions in machines[:SILENCES_SHOWN_MAX]:
            yield _build_silent_machine_notice(sessions[:SESSIONS_NAMED_MAX], clock_ms)


def _group_by_namespace[SilentT: (Silence, IdleLoss)](silent: Iterable[SilentT]) -> defaultdict[str, list[SilentT]]:
    found = defaultdict(list)
    for each in silent:
        found[each.namespace].append(each)
    return found


def _summarise_silent_holders(
    machine: Queries, sessions: list[Silence], idle: list[IdleLoss], clock_ms: int, *, cut: str = ""
) -> Notice:
    """Build one notice that summarises the silent holders of a namespace.

    `cut` is given if a network failure is suspected. It is a phrase that says how many holders went silent at the same
    time.
    """
    silent: list[Silence | IdleLoss] = [*sessions, *idle]
    name = silent[0].namespace
    holders = {each.holder for each in silent}
    text = f"{counted(len(holders), 'holder')} of namespace {name} went silent without exiting"
    severity = Severity.INFO
    if cut:
        text += f"; {cut} did so at the same time, which suggests a network failure"
        is_long = clock_ms - median(each.heard_ms for each in silent) >= SILENT_MS_MAX
        severity = Severity.CRITICAL if is_long else Severity.WARNING
    ends_ms = min((each.until_ms for each in sessions), default=0)
    if ends_ms:
        text += f"; the first of them loses its leases in {format_remaining(max(0, ends_ms - clock_ms))}"
    else:
        ends_ms = max(map(machine.awaited_until_ms, idle))
        text += f"; one of them is {min(holders)}, and none had a lease{format_end_time(ends_ms, clock_ms)}"
    look = format_command("session list", "-n", name)
    return Notice(Wait.SILENT, text, look, namespace=name, ends_ms=ends_ms, raised_to=severity)


def _build_silent_machine_notice(sessions: list[Silence], clock_ms: int) -> Notice:
    """Build the notice for the silent sessions of one machine, with the command that closes them."""
    name = sessions[0].namespace
    holders = sorted({each.holder for each in sessions})
    ends_ms = min(each.until_ms for each in sessions)
    later = ", or later while its stream stays open" if any(each.has_stream for each in sessions) else ""
    verb = "has" if len(holders) == 1 else "have"
    text = (
        f"{', '.join(holders)} in namespace {name} {verb} been silent for"
        f" {format_remaining(clock_ms - sessions[-1].heard_ms)} in {counted(len(sessions), 'session')}; the leases"
        f" stay, because the program may only be paused or disconnected{format_end_time(ends_ms, clock_ms)}{later};"
        f" {CLOSE_IF_SILENT_RISK}"
    )
    only_holder = [f"--holder={holders[0]}"] if len(holders) == 1 else []
    look = format_command("session list", "-n", name, *only_holder)
    go_on = format_command(CLOSE_IF_SILENT, "-n", name, *argument_words(*(each.session_id for each in sessions)))
    return Notice(Wait.SILENT, text, look, go_on, name, ends_ms=ends_ms)

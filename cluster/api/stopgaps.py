"""Reports the holds and pauses that protect a place until it is recorded, and those that will not end (I19).

Only a node that declares the place ends them. No node removes them for a declaration that is gone, because that may be
a mistake, and rows may still refer to the files.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from garbagetruck.base.commands import PROGRAM, encode_words, format_inline
from garbagetruck.base.durations import format_duration
from garbagetruck.base.waits import DO_NOT_RESUME, Wait
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.reads import SCANNED_ROWS_MAX
from garbagetruck.cluster.machine.records import MemberRecord, Namespace, ResourceState
from garbagetruck.cluster.machine.references import stopgaps
from garbagetruck.cluster.notices import Notice
from garbagetruck.cluster.status import NodeStatus
from garbagetruck.v1 import cluster_pb2

PAGES_MAX = 5
"""How many pages of the oldest orphans are searched for holds. A hold that never ends becomes one of the oldest."""
NAMES_MAX = 5


def describe_risks(machine: Machine, declaring: Sequence[str]) -> str:
    """Say what protects the files of a place that cannot be recorded, and what does not."""
    text = (
        f"until then only the holds of {', '.join(declaring)} protect its files, so a file that a row refers to can be"
        " deleted while no such node is up to date, or if `cleanup now` comes before its hold"
    )
    short = [each.name for each in machine.namespaces() if stopgaps.has_short_grace(each) and not each.paused]
    if short and not machine.cleanups_paused:
        names = ", ".join(short[:NAMES_MAX]) + (" and more" if short[NAMES_MAX:] else "")
        safe = format_duration(stopgaps.SAFE_GRACE_MS)
        text += f"; a hold can also come too late in namespace {names}, where cleanups run with a grace below {safe}"
    return text


def withhold_resumes(
    notices: Iterable[cluster_pb2.CleanupNotice], machine: Machine, statuses: Mapping[str, NodeStatus]
) -> None:
    """Replace the advice to end a pause that a place still needs. Releasing a namespace's brake ends its pause, too."""
    needed = _find_needed_pauses(machine, statuses)
    for each in notices:
        if each.namespace in needed and each.kind in (Wait.PAUSED, Wait.BRAKE) and each.go_on:
            each.description += f"; {DO_NOT_RESUME}"
            each.go_on = ""


def _find_needed_pauses(machine: Machine, statuses: Mapping[str, NodeStatus]) -> set[str]:
    """Return the namespaces whose pause protects a place that is not recorded, whoever has paused them."""
    paused = [each for each in machine.namespaces() if each.paused]
    for_place = {each.name for each in paused if stopgaps.is_pause_for_place(each.pause_reason)}
    short = {each.name for each in paused if stopgaps.has_short_grace(each)}
    is_waiting = any(
        each.is_declared and not each.is_recorded for status in statuses.values() for each in status.places
    )
    if machine.features.references:
        return for_place & short if is_waiting else set()
    # If no node that answered declares the place, nobody places holds, and no grace is long enough.
    return short if is_waiting else for_place


def list_leftovers(
    machine: Machine, members: Sequence[MemberRecord], statuses: Mapping[str, NodeStatus]
) -> list[Notice]:
    """Return a notice for each pause, and for each namespace's holds of one place, that only an operator can end."""
    targets = {place.target for status in statuses.values() for place in status.places if place.is_declared}
    everybody_answered = all(each.id in statuses for each in members)
    paused = (each for each in machine.namespaces() if stopgaps.is_pause_for_place(each.pause_reason))
    lasting = (each for each in paused if not (targets and stopgaps.has_own_pause(each)))
    needed = _find_needed_pauses(machine, statuses)
    found = [_build_pause_notice(each, is_needed=each.name in needed) for each in lasting]
    if machine.summary().held and "" not in targets:  # a place whose target is unknown may be the place of any hold
        served = set(map(stopgaps.name_hold, targets))
        left = sorted({each for each in _find_holds(machine) if each[1] not in served})
        found += (_build_hold_notice(*each, is_certain=everybody_answered) for each in left)
    return found


def _find_holds(machine: Machine) -> Iterator[tuple[str, str]]:
    """Yield (namespace, id) of the holds for places that the oldest orphans have."""
    after = 0
    for _ in range(PAGES_MAX):
        states = (ResourceState.ORPHANED, ResourceState.DUE)
        page = machine.cleanups(None, states, after, SCANNED_ROWS_MAX, lambda each: bool(each.holds))
        for resource in page.items:
            yield from ((resource.namespace, each.id) for each in resource.holds if stopgaps.is_hold_for_place(each))
        after = page.next_after
        if not after:
            return


def _build_pause_notice(namespace: Namespace, *, is_needed: bool) -> Notice:
    resume = ("cleanup", "resume", "-n", namespace.name)
    why = "no node that answered declares a place"
    if not stopgaps.has_own_pause(namespace):
        why = "the namespace has changed since, so an operator may want the pause, too"
    text = (
        f"namespace {namespace.name} was paused for a place during an upgrade, and that does not end by itself, because"
        f" {why}; "
    )
    look = encode_words((PROGRAM, "handler", "list"))
    if is_needed:
        return Notice(Wait.PAUSED, text + DO_NOT_RESUME, look, namespace=namespace.name)
    text += f"if it is no longer needed, run {format_inline(*resume)}"
    return Notice(Wait.PAUSED, text, look, encode_words((PROGRAM, *resume)), namespace.name)


def _build_hold_notice(namespace: str, hold_id: str, *, is_certain: bool) -> Notice:
    selection = ("-n", namespace, "--hold", hold_id)
    text = (
        f"resources of namespace {namespace} have the hold {hold_id}, which protected a place during an upgrade, and"
        " does not end, because no node that answered declares that place; "
    )
    go_on = ""
    if is_certain:
        unhold = ("resource", "unhold", *selection)
        go_on = encode_words((PROGRAM, *unhold))
        text += (
            "put the declaration back, or else keep the files that rows still refer to, and let the others be deleted"
            f" with {format_inline(*unhold)}"
        )
    else:
        text += "start the other nodes first"
    return Notice(Wait.HOLD, text, encode_words((PROGRAM, "resource", "list", *selection)), go_on, namespace)

"""The notice about orphans that contain something kept, and the warning that keeps are forgotten."""

from collections.abc import Iterator

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.plurals import counted
from garbagetruck.base.units import DAY_MS
from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine.keeping import KEEPS_MIB_DEFAULT
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.notices.notice import Critical, Notice, format_command

SET_KEEPS = "namespace limits --keeps-mib-max"
KEEPS_WARNING_SHARE = 0.7
"""How full the table of kept targets must be before `status` may warn that the table forgets keeps too soon."""
KEEPS_REACH_MS_MIN = 2 * DAY_MS
"""`status` warns if the table of kept targets, when full, would remember each target for less than this time."""


def build_contains_kept_notice(name: str, number: int) -> Notice:
    """Build the notice for the orphans of a namespace that do not fall due, because they contain something kept."""
    text = (
        f"namespace {name} has {counted(number, 'orphan')} whose target contains something kept; the "
        "preview shows how to erase or forget each one"
    )
    return Notice(Wait.CONTAINS_KEPT, text, format_command("cleanup preview", "-n", name), namespace=name)


def warn_about_keep_retention(machine: Machine, clock_ms: int) -> Iterator[tuple[str, str]]:
    """Yield (warning, command to run) if the cluster does not remember kept targets, or forgets them too soon.

    There is no warning if the operator has explicitly set the memory budget for those records to 0.
    """
    facts = machine.get_keep_statistics()
    if not facts.budget_is_set and machine.level_to_adopt is None:
        risk = "keeps are not remembered, so a later lease with the same cleanup deletes a kept thing"
        advice = f"{SET_KEEPS} {KEEPS_MIB_DEFAULT}"
        yield f"{risk}; unless your programs rely on that to delete things, run `{advice}`", advice
    elif facts.remembered and facts.bytes >= facts.bytes_max * KEEPS_WARNING_SHARE:
        mib_max = facts.bytes_max >> 20
        share = min(facts.bytes / facts.bytes_max, 1)
        reach_ms = max(0, clock_ms - facts.since_ms)
        if reach_ms / share >= KEEPS_REACH_MS_MIN:
            return
        state = f"is {share:.0%} full, and at this rate will cover only {format_remaining(int(reach_ms / share))}"
        if facts.forgotten:
            reach = format_remaining(reach_ms)
            state = f"has forgotten {counted(facts.forgotten, 'keep')}, and is complete only for the last {reach}"
        risk = (
            f"keeps should be remembered for {format_remaining(KEEPS_REACH_MS_MIN)},"
            " or a retried job could delete a kept thing"
        )
        advice = f"{SET_KEEPS} {2 * mib_max}"
        text = f"the memory of keeps ({mib_max} MiB) {state}; {risk}; raise the limit with `{advice}`"
        warning = Critical(text) if facts.forgotten else text
        yield warning, advice

"""Words the notes and warnings that follow the report of a scan with a cluster. This module does no I/O."""

from collections.abc import Iterator

from garbagetruck.base.plurals import counted
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.output.render import format_local_time
from garbagetruck.cli.output.shapes import format_utc_or_none
from garbagetruck.cli.scan.comparison import Comparison
from garbagetruck.cli.scan.folder import Folder
from garbagetruck.cli.scan.inventory import SAMPLES_MAX, ThingClass
from garbagetruck.cli.scan.trials import Trial

GIVE_REFERENCES = "give --database DSN, --references FILE, or, after --, a command that prints the names in use"


def describe_lost_keeps(comparison: Comparison) -> str:
    """Return why an unexplained thing may be permanent, or "" if none can be. In a place, the rows decide."""
    keeps = comparison.keeps
    if all(each.is_in_place for _, each in comparison.inventory.unexplained_things()):
        return ""
    danger = "so an unexplained thing may be permanent; check that your references list all that was kept"
    if not keeps.keeps_remembered:
        return f"the cluster remembers no keeps, {danger}"
    if not keeps.keeps_since_ms:
        return ""
    since = format_local_time(format_utc_or_none(keeps.keeps_since_wall_ms))
    when = f"before {since}" if since else "long ago"
    return f"the cluster may not remember what was kept {when}, {danger}"


def generate_scan_result_notes(comparison: Comparison, *, has_references: bool) -> Iterator[str]:
    """Yield notes and warnings that help the user to interpret the scan's result."""
    inventory = comparison.inventory
    if comparison.example is None:
        yield "Note: the scan found nothing; check the store's name and the prefix"
    elif origin := comparison.store.origin:
        name, target = comparison.example
        yield f"Note: check that {name!r} of {origin} is the same thing as {target}"
    kinds = {each.kind for each in inventory.things.values()}
    if isinstance(comparison.store, Folder) and ThingClass.YOUNG in kinds and ThingClass.UNEXPLAINED not in kinds:
        yield "Note: a file also counts as young if it was recently copied, moved, linked, or given a new owner or mode"
    if in_places := sum(each.is_in_place for each in inventory.things.values()):
        held = sum(each.is_held_by_rows for each in inventory.things.values())
        yield f"Note: rows decide about {counted(in_places, 'thing')} in places, and held {held:,} at the last survey"
    if not has_references:
        yield f"Note: without references, the things reported as unexplained may still be in use; {GIVE_REFERENCES}"
    if inventory.refused:
        reference, refusal = next(iter(inventory.refused.items()))
        example = f"{reference!r}: {refusal}"
        yield f"Warning: the handler refuses {counted(len(inventory.refused), 'reference')}, such as {example}"
    if comparison.linked and (absent := comparison.linked.tracer.absent):
        yield (
            f"Warning: the reference {absent!r} leads to nothing on this machine. If such paths are symbolic links on"
            " another machine, the scan cannot see which files they use; scan there, or list their targets"
        )


def generate_lost_keep_warnings(invocation: Invocation, trials: list[Trial], keeps: list[str]) -> Iterator[str]:
    """Yield a warning about resources that the application still uses, but that a restore has put at risk.

    These resources may have been made permanent after the backup was taken, so the restored cluster may not know that.
    Also yield the commands that make them permanent again.
    """
    if number := sum(each.in_doubt for each in trials):
        yield (
            f"Warning: your application still refers to {counted(number, 'thing')} that --end-wait would delete,"
            " because a restore may have lost keeps (state in_doubt)"
        )
    if not invocation.output.is_structured:
        yield from (f"To keep the referenced things, run `{each}`" for each in keeps)


def generate_import_expiry_warnings(trials: list[Trial]) -> Iterator[str]:
    """Yield warnings about imported resources that the application still uses, but that are going to be deleted.

    They will be deleted when the lease that `resource import` took on them expires.
    """
    trials = [each for each in trials if not each.in_doubt]
    for each in trials[:SAMPLES_MAX]:
        yield (
            f"Warning: {each.resource!r} is referenced, but on trial: it will be deleted unless a program leases it. "
            f"To end the trial without a deletion, run `{each.command}`"
        )
    if trials[SAMPLES_MAX:]:
        yield (
            f"Warning: {len(trials) - SAMPLES_MAX:,} more resources are referenced, but will be deleted unless a"
            " program leases them; with -o json, `on_trial` lists the commands that prevent this"
        )

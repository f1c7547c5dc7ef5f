"""Notices about what handlers have answered: dead letters, "not yet", and targets that were already gone."""

from collections.abc import Iterator

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.plurals import counted
from garbagetruck.base.waits import Severity, Wait
from garbagetruck.cluster.machine.reads import Queries
from garbagetruck.cluster.machine.records import LONG_MS, ResourceState, Tombstone, sentences
from garbagetruck.cluster.notices.notice import LIST, Notice, format_command

DEAD_LETTERS_READ_MAX = 8


def build_dead_letter_notice(machine: Queries, name: str, number: int) -> Notice:
    """Build the notice for the dead letters of a namespace. The errors of the oldest ones decide the advice."""
    advice = ""
    flag = "--all"
    oldest = machine.cleanups(name, (ResourceState.DEAD_LETTER,), 0, DEAD_LETTERS_READ_MAX).items
    if any(sentences.is_target_moved_error(each.last_error) for each in oldest):
        # A retry without --retarget would fail again.
        advice = "; a target has moved; check that its data is at the new location, then retry"
        flag = "--retarget"
    go_on = format_command("cleanup retry", "-n", name, flag)
    folders = sum(sentences.is_folder_in_place_error(each.last_error) for each in oldest if not each.erasure_id)
    discard = "a folder in or around a place is never deleted, so end its cleanup with `cleanup discard`"
    if folders == number:
        advice = f"; {discard}"
        go_on = ""
    elif folders:
        advice += f"; {discard}"
    text = f"namespace {name} has {counted(number, 'dead letter')}{advice}"
    look = format_command(LIST, "-n", name, "--state", "dead_letter")
    return Notice(Wait.DEAD_LETTER, text, look, go_on, name)


def build_postponed_notices(machine: Queries) -> Iterator[Notice]:
    """Yield a notice if handlers have answered "not yet" to any cleanup."""
    summary = machine.summary()
    if summary.postponed:
        text = f'handlers say "not yet" to {counted(summary.postponed, "cleanup")}'
        if summary.postponed_long:
            text += f", to {summary.postponed_long} of them for more than {format_remaining(LONG_MS)}"
        look = format_command(LIST, "-A", "--outcome", "not_yet")
        yield Notice(Wait.NOT_YET, f"{text}; those cleanups are retried automatically", look)


def build_missing_target_notices(machine: Queries, *, with_names: bool) -> Iterator[Notice]:
    """Yield a notice for each namespace in which most recent cleanups found nothing to delete.

    With `with_names`, the notice names one resource as an example.
    """
    for name in (each.name for each in machine.namespaces()):
        cleaned = machine.cleanup_counts(name)
        if not cleaned.are_most_targets_already_gone:
            continue
        example = machine.resource(name, cleaned.example)
        where = f" at {example.cleanup.target}" if isinstance(example, Tombstone) and not example.steps else ""
        named = f", for example {cleaned.example}{where}" if with_names else ""
        text = (
            f"{cleaned.recent.bit_count()} of the last {cleaned.sample_size} cleanups of namespace {name} found nothing"
            f"{named}; if their targets are wrong, the real data is never deleted"
        )
        yield Notice(
            "finds_nothing",
            text,
            format_command(LIST, "-n", name, "--state", "done", "--outcome", "already_gone"),
            namespace=name,
            raised_to=Severity.WARNING,
        )

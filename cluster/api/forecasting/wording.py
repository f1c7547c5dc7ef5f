"""Puts the counts of a forecast into the sentences that every confirmation shows."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from garbagetruck.base.commands import format_inline
from garbagetruck.base.durations import format_duration
from garbagetruck.base.plurals import counted
from garbagetruck.base.waits import get_row
from garbagetruck.v1 import cleanup_pb2


@dataclass(slots=True, kw_only=True)
class Tally:
    """What a forecast has counted. All numbers are those of resources."""

    is_all_visible: bool
    is_cut_short: bool = False
    unleased: int = 0
    """If the count was cut short: all that wait for their cleanup, whether they were looked at or not."""
    resources: int = 0
    """Those that can be deleted in the period."""
    rows: list[cleanup_pb2.Cleanup] = field(default_factory=list)
    """The first of `resources`."""
    asked: Counter[str] = field(default_factory=Counter)
    """Those of `resources` whose cleanups ask somebody first, by who that is."""
    waiting: Counter[str] = field(default_factory=Counter)
    """Those of `resources` whose wait may not end in the period, by its reason."""
    erased: int = 0
    """Those of `resources` that are marked for erasure."""
    later: int = 0
    held_back: Counter[str] = field(default_factory=Counter)
    in_use: int = 0
    protections: int = 0
    """Those that only protect their files, and lose a lease or a hold."""
    places: list[cleanup_pb2.PlacePreview] = field(default_factory=list)
    running_places: list[cleanup_pb2.PlacePreview] = field(default_factory=list)
    """Those of `places` that are not paused."""

    @property
    def files(self) -> int:
        return sum(each.files for each in self.running_places)

    @property
    def is_complete(self) -> bool:
        """True unless more can go than was counted, although all programs keep their leases."""
        has_unknown_files = any(each.may_be_more for each in self.running_places) or self.protections
        return self.is_all_visible and not (self.is_cut_short or has_unknown_files)


def build_forecast(tally: Tally, request: cleanup_pb2.PreviewRequest) -> cleanup_pb2.Forecast:
    sentences = [
        _describe_total(tally, format_duration(request.within_ms)),
        *_describe_parts(tally),
        *(f"In {each.place}, {each.description}." for each in tally.places),
        *_describe_others(tally),
        *_describe_what_is_left_out(tally, request),
    ]
    return cleanup_pb2.Forecast(
        deletions=tally.resources + tally.files,
        unleased=tally.unleased,
        sentences=sentences,
        resources=[_name(each, request) for each in tally.rows],
        files=[path for each in tally.running_places for path in each.examples],
    )


def _name(row: cleanup_pb2.Cleanup, request: cleanup_pb2.PreviewRequest) -> str:
    is_elsewhere = request.all_namespaces or row.namespace != (request.namespace or "default")
    return f"{row.resource} (in {row.namespace})" if is_elsewhere else row.resource


def _describe_total(tally: Tally, period: str) -> str:
    resources = counted(tally.resources, "resource")
    files = f"{counted(tally.files, 'file')} without rows"
    if tally.resources and tally.files:
        what = f"{tally.resources + tally.files:,} things ({resources}, and {files})"
    else:
        what = files if tally.files else resources
    if tally.is_complete:
        return f"Up to {what} will be deleted within {period}."
    if tally.resources or tally.files:
        return f"As far as is known, {what} can be deleted within {period}, but there may be more."
    return f"It is not known how much will be deleted within {period}."


def _describe_parts(tally: Tally) -> Iterator[str]:
    for whom, count in sorted(tally.asked.items()):
        yield f"{counted(count, 'resource')} may stay, because {whom} is asked first."
    if tally.waiting:
        yield f"Some go only if what holds them back ends in that time: {_list_reasons(tally.waiting)}."
    if tally.erased:
        yield f"This includes the erasure of {counted(tally.erased, 'resource')}, which leaves no copy."


def _describe_others(tally: Tally) -> Iterator[str]:
    if tally.later:
        yield f"After that time, {counted(tally.later, 'further resource')} will be deleted."
    if tally.held_back:
        yield f"Others are held back until an operator acts: {_list_reasons(tally.held_back)}."


def _describe_what_is_left_out(tally: Tally, request: cleanup_pb2.PreviewRequest) -> Iterator[str]:
    if tally.is_cut_short:
        scope = ["-A"] if request.all_namespaces else ["-n", request.namespace or "default"]
        within = format_duration(request.within_ms)
        preview = format_inline("garbagetruck", "cleanup", "preview", *scope, "--within", within, "--all")
        yield f"There are too many resources to look at all of them here; {preview} lists every one that is due."
    if tally.unleased:
        yield f"Resources without a lease, any of which may go: {tally.unleased:,}."
    if not tally.is_all_visible:
        yield "Only what your grant lets you see is counted."
    if tally.protections:
        yield (
            f"This leaves out {counted(tally.protections, 'file')} that rows may hold."
            " Such a file is deleted after its last row has gone, and its undo window is over."
        )
    if tally.in_use:
        yield f"This leaves out {counted(tally.in_use, 'resource')} in use, which a program can give up at any time."
    if request.change.ends_pause:
        yield "A trash also purges the entries whose time has run out during the pause."
    if request.change.ends_wait:
        yield "While the cluster is paused, these deletions wait for the end of that pause."


def _list_reasons(counts: Counter[str]) -> str:
    return "; ".join(f"{get_row(reason).title} ({count:,})" for reason, count in sorted(counts.items()))

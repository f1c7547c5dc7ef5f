"""What the `handler` commands print about places, whose files are held by rows. Also the work of `handler approve`."""

from collections.abc import Iterator, Sequence

from garbagetruck.base import place_wording
from garbagetruck.base.durations import format_duration
from garbagetruck.base.forecasts import Change
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import format_bytes
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.calling import run_with_client
from garbagetruck.cli.confirming import confirm_change
from garbagetruck.cli.output.render import Column, Fields, print_data, print_list, print_note, print_rows
from garbagetruck.cli.output.shapes import format_unix_ms_as_local_time, to_json
from garbagetruck.client import AcceptedStores, Handler, HandlerPlace, PlaceApproval

PLACE_COLUMNS = (
    Column("PLACE", "location"),
    Column("HANDLER"),
    Column("REFERENCES", "name"),
    Column("SURVEYED"),
    Column("HELD"),
    Column("WAITING"),
    Column("NEVER NAMED", "never_named"),
    Column("PROBLEM"),
)


def print_places(invocation: Invocation, handlers: Sequence[Handler]) -> None:
    """Print a table of the handlers' places, and why nothing is deleted in some of them."""
    places = [each for handler in handlers for each in handler.places]
    if places:
        print_data("")
        print_rows(invocation.output, [*map(_build_row, places)], PLACE_COLUMNS, "")
    for reason in dict.fromkeys(each.blocked_because for each in places if each.blocked_because):
        print_note(reason)


def _build_row(place: HandlerPlace) -> Fields:
    survey = place.survey
    return to_json(place) | {
        "surveyed": place_wording.format_age(survey.age_ms) if survey else "not yet",
        "held": survey and place_wording.format_files(survey.held),
        "waiting": survey and place_wording.format_files(survey.waiting),
        "never_named": survey and place_wording.format_files(survey.never_named),
        "problem": place_wording.name_problem(place) or None,
    }


# -- handler accept ----------------------------------------------------------------------------------------------------


def describe_ending(place: HandlerPlace) -> str:
    """Say what `handler accept` is about to do to a declaration that no node has any more."""
    start = f"No node has references.{place.name} for {place.location} any more, so"
    if place.shared_with:
        others = " and ".join(place.shared_with)
        return f"{start} its rows will no longer hold files there. The place goes on with {others} alone."
    return (
        f"{start} this place will be ended, and those rows will no longer hold its files. What the cluster tracks there,"
        f" and no other place covers, will be kept for good: {counted(place.resources, 'resource')}."
    )


def describe_takeover(place: HandlerPlace) -> str:
    return (
        f"{place.location} belongs to {place.rival}. This cluster will take it over, and its own"
        " database will then decide which files are deleted there. Go on only if the other cluster is gone for good,"
        " and never on a staging cluster that has a copy of the database."
    )


def describe_accepted_places(accepted: AcceptedStores) -> Iterator[str]:
    for each in accepted.ended:
        yield f"Ended references.{each.name} for {each.location}, and kept {counted(each.kept, 'resource')}."
    for location in accepted.taken_over:
        yield f"Took over {location}. The next survey marks it as this cluster's."


# -- handler approve ---------------------------------------------------------------------------------------------------


def approve_places(invocation: Invocation, handler: str) -> None:
    """Show what waits for an approval in the handler's places, ask the user, and approve exactly that."""
    shown = run_with_client(invocation, lambda truck: truck.cleanups.approve(handler))
    approved: Sequence[PlaceApproval] = ()
    if shown:
        print_note(*(line for each in shown for line in _describe_waiting(each)))
        confirm_change(invocation, _describe_consequences(shown), Change(all_namespaces=True, approval=handler))
        approved = run_with_client(invocation, lambda truck: truck.cleanups.approve(handler, shown))
    else:
        print_note(f"Nothing waits for an approval in the places of {handler}.")
    for each in approved:
        print_note(*_describe_approved(each))
    if invocation.output.is_structured:
        rows = [_approval_to_json(*pair) for pair in zip(shown, approved, strict=True)]
        print_list(invocation.output, "places", rows, (), "name")


def _describe_waiting(place: PlaceApproval) -> Iterator[str]:
    yield f"{place.location} (references.{place.name}):"
    if place.values:
        first = format_unix_ms_as_local_time(place.first_wall_ms)
        last = format_unix_ms_as_local_time(place.last_wall_ms)
        when = f"at {first}" if first == last else f"from {first} to {last}"
        files = f"{counted(place.values, 'file')} ({format_bytes(place.size_bytes)})"
        yield f"  Surveys found {files} without rows {when}. rows_max allows {place.rows_max:,} a day. For example:"
        yield from (f"    {each}" for each in place.examples)
    if place.returning:
        yield f"  Rows name {counted(place.returning, 'deleted file')} again. For example:"
        yield from (f"    {each}" for each in place.returning_examples)
        yield "  A new row may have such a name by chance, and would then get somebody else's file."
        yield "  To keep such a file away, first delete its copy: with `trash purge`, or in the bucket."
    if place.missing:
        yield f"  The values that name no file have risen from {place.missing_before:,} to {place.missing:,}."
        yield "  If the rows have begun to spell names in a new way, their files look unused, although they are not."


def _describe_consequences(places: Sequence[PlaceApproval]) -> str:
    sentences = []
    if any(each.values or each.missing for each in places):
        sentences.append("Files that no row needs will be deleted there.")
    if any(each.returning for each in places):
        sentences.append("Deleted files that rows name will come back.")
    return " ".join(sentences)


def _describe_approved(place: PlaceApproval) -> Iterator[str]:
    if place.values:
        yield (
            f"Approved the deletion of {counted(place.values, 'file')} in {place.location}. Each goes once its undo"
            f" window of {format_duration(place.undo_window_ms)} is over, unless a row needs it again."
        )
    if place.returning:
        yield f"Approved the return of {counted(place.returning, 'file')} to {place.location}, with the next survey."
    if place.missing:
        yield f"Approved {counted(place.missing, 'value')} without a file, so deletions in {place.location} go on."
    if not (place.values or place.returning or place.missing):
        yield f"What was shown of {place.location} is approved already."


def _approval_to_json(shown: PlaceApproval, approved: PlaceApproval) -> Fields:
    fields = to_json(shown)
    del fields["token"]
    return fields | {f"{each}_approved": getattr(approved, each) for each in ("values", "returning", "missing")}

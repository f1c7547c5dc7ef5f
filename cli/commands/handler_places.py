"""What the `handler` commands print about places, whose files are held by rows. Also the work of `handler approve`."""

from collections.abc import Iterator, Sequence

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.plurals import counted
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.calling import run_with_client
from garbagetruck.cli.output.render import Column, Fields, print_data, print_list, print_note, print_rows
from garbagetruck.cli.output.shapes import format_unix_ms_as_local_time, to_json
from garbagetruck.client import AcceptedStores, HandlerPlace, PlaceApproval


def _describe_place_problem(row: Fields) -> str | None:
    if row["removed"]:
        return "renamed" if row["renamed_to"] else "no longer declared"
    if row["blocked_because"]:
        return "blocked"
    return "needs an approval" if row["awaiting_approval"] else None


PLACE_COLUMNS = (
    Column("PLACE", "location"),
    Column("HANDLER"),
    Column("REFERENCES", "name"),
    Column("ENTRIES"),
    Column("UNAPPROVED", "awaiting_approval"),
    Column("PROBLEM", _describe_place_problem),
)


def print_places(invocation: Invocation, handlers: Sequence[Fields]) -> None:
    """Print a table of the handlers' places, and why nothing is deleted in some of them."""
    rows = [{"handler": handler["name"], **each} for handler in handlers for each in handler["places"]]
    if rows:
        print_data("")
        print_rows(invocation.output, rows, PLACE_COLUMNS, "")
    for row in rows:
        if row["blocked_because"]:
            print_note(row["blocked_because"])


# -- handler accept ----------------------------------------------------------------------------------------------------


def describe_ending(place: HandlerPlace) -> str:
    """Say what `handler accept` is about to do to a place that no node declares any more."""
    if place.renamed_to:
        return (
            f"{place.renamed_to} will take over {place.location} from references.{place.name}. From then on, its rows"
            " decide which files stay there."
        )
    return (
        f"No node has references.{place.name} for {place.location} any more, so this place will be ended, and those"
        " rows will no longer hold its files. What the cluster tracks there, and no other place covers, will be kept for"
        f" good: {counted(place.resources, 'resource')}."
    )


def describe_accepted_places(accepted: AcceptedStores) -> Iterator[str]:
    for each in accepted.ended:
        yield f"Ended the place {each.location} (references.{each.name}), and kept {counted(each.kept, 'resource')}."
    for name in accepted.renamed:
        yield f"Renamed references.{name}. Its place and its resources are as they were."


# -- handler approve ---------------------------------------------------------------------------------------------------


def approve_places(invocation: Invocation, handler: str) -> None:
    """Show what waits for an approval in the handler's places, ask the user, and approve exactly that."""
    shown = run_with_client(invocation, lambda truck: truck.cleanups.approve(handler))
    approved: Sequence[PlaceApproval] = ()
    if shown:
        for line in (line for each in shown for line in _describe_waiting(each)):
            print_note(line)
        invocation.confirm("Files that no row holds will be deleted there.")
        approved = run_with_client(invocation, lambda truck: truck.cleanups.approve(handler, shown))
    else:
        print_note(f"Nothing waits for an approval in the places of {handler}.")
    pairs = list(zip(shown, approved, strict=True))
    for line in (line for pair in pairs for line in _describe_approved(*pair)):
        print_note(line)
    if invocation.output.is_structured:
        print_list(invocation.output, "places", [_approval_to_json(*pair) for pair in pairs], (), "name")


def _describe_waiting(place: PlaceApproval) -> Iterator[str]:
    yield f"{place.location} (references.{place.name}):"
    if place.values:
        first = format_unix_ms_as_local_time(place.first_wall_ms)
        last = format_unix_ms_as_local_time(place.last_wall_ms)
        when = f"at {first}" if first == last else f"from {first} to {last}"
        yield f"  Rows dropped {counted(place.values, 'value')} {when}, and rows_max is {place.rows_max:,}. For example:"
        yield from (f"    {each}" for each in place.examples)
    if place.rebuilt_ms:
        yield (
            "  Its tables were created again, or others were declared, so nothing is deleted for another"
            f" {format_remaining(place.rebuilt_wait_ms)}. Approve this only if no row is missing."
        )


def _describe_approved(shown: PlaceApproval, approved: PlaceApproval) -> Iterator[str]:
    if approved.values:
        window = format_remaining(shown.undo_window_ms)
        first = format_unix_ms_as_local_time(shown.first_wall_ms + shown.undo_window_ms)
        last = format_unix_ms_as_local_time(shown.last_wall_ms + shown.undo_window_ms)
        when = f"at {first}" if first == last else f"between {first} and {last}"
        yield (
            f"Approved {counted(approved.values, 'value')} in {shown.location}. Their undo window of {window} ends {when}."
            " Once it has ended, their files are deleted after the namespace's grace, unless a row refers to them again."
        )
    elif shown.values:
        yield f"The values in {shown.location} no longer wait: they are approved already, or their rows are back."
    if approved.rebuilt_ms:
        yield f"Ended the wait for the tables of {shown.location}."
    elif shown.rebuilt_ms:
        yield (
            f"Ended no wait in {shown.location}: the one that was shown is over, or the tables were created once more."
            " Run this command again to see what waits now."
        )


def _approval_to_json(shown: PlaceApproval, approved: PlaceApproval) -> Fields:
    fields = to_json(shown)
    del fields["token"], fields["rebuilt_ms"]
    return fields | {"values_approved": approved.values, "wait_ended": bool(approved.rebuilt_ms)}

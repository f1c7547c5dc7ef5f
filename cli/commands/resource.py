"""`garbagetruck resource`: show, explain, hold, forget and import resources."""

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from garbagetruck.base.durations import format_duration
from garbagetruck.base.forecasts import Change
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import printable
from garbagetruck.base.waits import ERASING, IN_USE_RISK, Wait
from garbagetruck.cli.arguments.cleanups import cleanups_blocked_by_keep, with_resource_context
from garbagetruck.cli.arguments.flags import (
    CONFIRMATION,
    EVERYWHERE,
    MUTATION,
    PAGING,
    SELECTION,
    Invocation,
    Output,
    choice_option,
    command,
    duration_option,
    filter_option,
    positive_duration_option,
    validate_choices,
)
from garbagetruck.cli.calling import (
    PAGE_ITEMS_MAX,
    describe_resource_location,
    is_cleaned_or_untracked,
    is_only_about_rows,
    list_across_namespaces,
    locate_resource,
    print_listing,
    run_concurrently,
    run_with_client,
)
from garbagetruck.cli.commands import resource_import
from garbagetruck.cli.confirming import confirm_change
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.locating import (
    hints_if_empty,
    locate_after_error,
    print_hints_for_no_match,
    warn_if_name_is_target,
    warn_that_rows_still_decide,
)
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.advice import (
    format_command,
    format_inline_command,
)
from garbagetruck.cli.output.render import (
    Column,
    fail,
    format_local_time,
    print_data,
    print_note,
    print_record,
    print_result,
)
from garbagetruck.cli.output.stories import (
    describe_expected_deletion,
    explanation_to_json,
    format_explanation_lines,
    get_explained_name,
)
from garbagetruck.client import (
    Listing,
    NotFound,
    Page,
    Resource,
    ResourceState,
    Story,
    Truck,
)
from garbagetruck.client.errors import GarbageTruckError, PermissionDenied

app = typer.Typer(
    name="resource", description="Show, explain, hold, forget and import resources.", no_args_is_help=True
)
app.add_typer(resource_import.app)

CONCURRENT_UNHOLDS_MAX = 32
STATES = [state.value for state in ResourceState if state not in (ResourceState.UNKNOWN, ResourceState.CLEANED)]
"""The states that `resource list --state` accepts. A cleaned resource cannot be listed, but only read by its name."""
IN_DOUBT = "in_doubt"
"""An extra value of --state, which selects the resources that may have been kept just before a restore.

The restored backup may lack the record of that keep. "In doubt" is not a real state: such a resource also has one of
the ordinary states.
"""
EXTRA_STATES: Mapping[str, Callable[[Resource], object]] = {
    IN_DOUBT: lambda each: each.in_doubt,
    ERASING: lambda each: each.erasure,
}
"""The values of --state that the cluster does not know, each with the test that the command applies itself."""

COLUMNS = (
    Column("RESOURCE"),
    Column("STATE"),
    Column("LEASES", "lease_count"),
    Column("HOLDS", lambda row: ",".join(each["id"] for each in row["holds"])),
    Column(
        "CLEANUP", lambda row: row["cleanup"] and (shapes.format_steps(row, "handler") or row["cleanup"]["handler"])
    ),
    Column("ATTEMPTS"),
    Column(
        "OUTCOME", lambda row: row["outcome"] if "steps" in row else shapes.describe_trash_status(row) or row["outcome"]
    ),
    Column("ENDS", shapes.describe_expected_end),
    Column("TOKEN", "fencing_token", wide=True),
    Column("GRACE", lambda row: format_duration(row["grace_ms"]), wide=True),
    Column("KEPT BY", wide=True),
    Column("TARGET", lambda row: shapes.format_steps(row, "target") or row["target"], wide=True),
    Column("LABELS", wide=True),
    Column("LAST ERROR", wide=True),
)
SEARCH_COLUMNS = [each._replace(wide=False) if each.title == "TARGET" else each for each in COLUMNS]
Prefix = Annotated[str, filter_option(description="Only resources whose names have this prefix.")]
Name = Annotated[str, typer.Argument(metavar="RESOURCE", description="Name of the resource.")]
NameOrPath = Annotated[
    str, typer.Argument(metavar="RESOURCE", description="Name of the resource, a path, a URL or a row's value.")
]


@command(
    app,
    "list",
    SELECTION,
    EVERYWHERE,
    PAGING,
    examples=[
        "garbagetruck resource list",
        "garbagetruck resource list --state orphaned --state due --prefix uploads/",
        "garbagetruck resource list -l team=billing --all -o name",
        "garbagetruck resource list --search invoice -A",
    ],
)
def list_(
    invocation: Invocation,
    state: Annotated[list[str] | None, choice_option("state", [*STATES, *EXTRA_STATES], "in this")] = None,
    prefix: Prefix = "",
    hold: Annotated[str, filter_option(metavar="ID", description="Only resources that have this hold.")] = "",
    search: Annotated[
        str,
        filter_option(
            metavar="TEXT",
            description="Only resources with this text in their name, a target, a label or a holder, ignoring case.",
        ),
    ] = "",
) -> None:
    """List the tracked resources.

    `cleanup list --state done` lists the cleaned ones.
    """
    chosen = validate_choices(state, [*STATES, *EXTRA_STATES], "state")
    tests = [EXTRA_STATES[each] for each in chosen if each in EXTRA_STATES]
    states = [] if tests else [ResourceState(each) for each in chosen]

    def list_resources(truck: Truck, size: int) -> Listing[Resource]:
        found = truck.resources.list(
            states=states, name_prefix=prefix, labels=invocation.labels, search=search, page_size=size
        )
        if tests:
            found = _filter_listing(found, lambda each: each.state in chosen or any(test(each) for test in tests))
        return _filter_by_hold(found, hold)

    listing = list_across_namespaces(invocation, list_resources)
    with hints_if_empty(invocation, shapes.to_json, names=(prefix,), search=search) as shape:
        columns = SEARCH_COLUMNS if search else COLUMNS
        print_listing(invocation, "resources", listing, shape, columns, "resource")


@command(app, "get", examples=["garbagetruck resource get uploads/42 -o yaml"])
def get(invocation: Invocation, resource: Name) -> None:
    """Show one resource.

    JSON and YAML also show its leases and holds.
    """
    record = run_with_client(invocation, lambda truck: truck.resources.get(resource))
    print_record(invocation.output, shapes.to_json(record), COLUMNS, "resource")


@command(
    app,
    "hold",
    MUTATION,
    examples=[
        'garbagetruck resource hold uploads/42 --reason "evidence, case 17"',
        "garbagetruck resource hold uploads/42 --reason audit --hold-id audit-2031",
        'garbagetruck resource hold previews/pr-17 --for 60d --reason "demo in March"',
    ],
)
def hold(
    invocation: Invocation,
    resource: Name,
    reason: Annotated[str, typer.Option(description="The reason, which is shown with the hold.")],
    hold_id: Annotated[
        str, typer.Option(metavar="ID", description="An id for the hold. Default: the cluster makes one.")
    ] = "",
    duration_ms: Annotated[
        int | None,
        positive_duration_option(
            "--for",
            envvar="GARBAGETRUCK_RESOURCE_HOLD_FOR",
            description="End the hold after this time. The resource's grace still applies afterwards.",
        ),
    ] = None,
) -> None:
    """Prevent a resource's cleanup, for a time or until `resource unhold`.

    It prints the hold's id. A hold is refused while a cleanup attempt is running, unless that attempt deletes rows in
    batches.
    """

    async def place_hold(truck: Truck) -> tuple[str, Story | None]:
        seconds = duration_ms and duration_ms / 1_000
        placed_id = await truck.resources.hold(resource, reason=reason, hold_id=hold_id, duration=seconds)
        await warn_if_name_is_target(truck, resource, "hold")
        with suppress(GarbageTruckError):  # the hold is placed even if this read fails
            return placed_id, await truck.resources.explain(resource)
        return placed_id, None

    placed_id, story = run_with_client(invocation, place_hold)
    for each in story.obstacles if story else ():
        if each.kind == Wait.STRAGGLER:
            print_note(
                f"Warning: {each.description} ({format_inline_command(invocation, 'resource explain', resource)} shows"
                " until when)"
            )
    fields: shapes.Fields = {"resource": resource, "hold_id": placed_id, "reason": reason}
    until = ""
    if duration_ms and story and story.resource:
        placed = next((each for each in story.resource.holds if each.id == placed_id), None)
        fields["until_at"] = placed and shapes.format_utc_or_none(placed.until_wall_ms)
        until = f" until {format_local_time(fields['until_at'])}" if fields["until_at"] else ""
        if story.resource.expected_end:
            until += f"; the resource ends {describe_expected_deletion(story.resource.expected_end)}"
    undo = format_command(invocation, "resource unhold", resource, placed_id)
    print_result(invocation.output, fields, "hold_id", f"held {resource}{until}; undo: {undo}")


@command(
    app,
    "unhold",
    MUTATION,
    CONFIRMATION,
    examples=[
        "garbagetruck resource unhold uploads/42 audit-2031 --yes",
        "garbagetruck resource unhold --hold audit-2031 --prefix uploads/",
    ],
)
def unhold(
    invocation: Invocation,
    resource: Name = "",
    hold_id: Annotated[
        str, typer.Argument(metavar="HOLD_ID", description="The hold's id, as `resource get` shows it.")
    ] = "",
    hold: Annotated[
        str, filter_option(metavar="ID", description="Remove the hold with this id from every resource that has it.")
    ] = "",
    prefix: Prefix = "",
) -> None:
    """Remove a hold.

    If the resource has no lease and no other hold, its cleanup may begin at once.
    """
    if hold and not (resource or hold_id or invocation.request_id):
        _remove_holds_by_prefix(invocation, hold, prefix)
        return
    if hold or prefix or not (resource and hold_id):
        raise typer.BadParameter(
            "specify either RESOURCE and HOLD_ID, or, for many resources, --hold with an optional --prefix"
        )
    danger = f"Without hold {hold_id} the cleanup of {resource} may begin at once."
    confirm_change(invocation, danger, Change(hold_id=hold_id, resources=[resource]))
    run_with_client(invocation, lambda truck: truck.resources.unhold(resource, hold_id))
    print_result(
        invocation.output,
        {"resource": resource, "hold_id": hold_id},
        "hold_id",
        f"removed hold {hold_id} from {resource}",
    )


def _remove_holds_by_prefix(invocation: Invocation, hold_id: str, prefix: str) -> None:
    """Remove the hold with this id from all resources whose names have the prefix, after asking for confirmation."""

    async def find_held_resources(truck: Truck) -> list[Resource]:
        listing = truck.resources.list(name_prefix=prefix, page_size=PAGE_ITEMS_MAX)
        return [each async for each in _filter_by_hold(listing, hold_id)]

    held = run_with_client(invocation, find_held_resources)
    names = [each.name for each in held]
    if not names:
        print_hints_for_no_match(invocation, names=(prefix,))
        fail(f"no matching resource in namespace {invocation.namespace} has the hold {hold_id}", Exit.NOT_FOUND)
    chosen = counted(len(names), "resource")
    left = iter(names)
    danger = f"Without hold {hold_id} the cleanup of {chosen} may begin at once, {IN_USE_RISK}."
    confirm_change(invocation, danger, Change(hold_id=hold_id, name_prefix=prefix), warns=True)

    async def remove_remaining_holds(truck: Truck) -> None:
        for name in left:
            with suppress(NotFound):  # the hold or the resource was removed concurrently
                await truck.resources.unhold(name, hold_id)

    try:
        run_with_client(
            invocation,
            lambda truck: run_concurrently(remove_remaining_holds(truck) for _ in range(CONCURRENT_UNHOLDS_MAX)),
        )
    except typer.Exit:
        print_note("The command did not finish. Run it again, and it skips what is already done.")
        raise
    fields = {"hold_id": hold_id, "resources": len(names)}
    print_result(invocation.output, fields, "hold_id", f"removed hold {hold_id} from {chosen}")


def _filter_by_hold(listing: Listing[Resource], hold_id: str) -> Listing[Resource]:
    return _filter_listing(listing, lambda each: any(hold.id == hold_id for hold in each.holds)) if hold_id else listing


def _filter_listing(listing: Listing[Resource], matches: Callable[[Resource], bool]) -> Listing[Resource]:
    async def read_filtered_page(_size: int, token: str) -> Page[Resource]:
        page = await listing.page(token)
        return Page(tuple(filter(matches, page.items)), page.next_page_token)

    return Listing(read_filtered_page, 0)


@command(
    app,
    "explain",
    examples=["garbagetruck resource explain uploads/42", "garbagetruck resource explain uploads/42 -o json"],
)
def explain(invocation: Invocation, context: typer.Context, resource: NameOrPath) -> None:
    """Explain why a resource was or was not cleaned.

    It shows the resource's leases, cleanup attempts and keeps, what blocks its cleanup, and what operators did. This
    also works for some time after the cleanup. Given a path or a URL, it finds the resource, whatever its name is.
    Unless you name a namespace, it then also looks in the other namespaces that you may see.

    For a file that rows hold, it asks the database which columns refer to the file, or when its undo window ends.
    """
    has_explicit_namespace = getattr(context.get_parameter_source("namespace"), "name", "") != "DEFAULT"
    is_text = invocation.output in {Output.TABLE, Output.WIDE}

    async def fetch_resource_explanation(truck: Truck) -> tuple[Invocation, Story]:
        try:
            story = await truck.resources.explain(resource)
        except (NotFound, PermissionDenied) as error:
            found = await locate_after_error(invocation, truck, error)
            if found is None or (has_explicit_namespace and found[0].namespace != invocation.namespace):
                raise
            if not is_only_about_rows(found[1]):
                print_note(f"This is {printable(found[0].resource)} in namespace {found[0].namespace}.")
            return found
        if is_only_about_rows(story) and not has_explicit_namespace:
            found = await locate_resource(invocation, truck)
            if found is None or is_only_about_rows(found[1]):
                return invocation, story
            print_note(f"This is {printable(found[0].resource)} in namespace {found[0].namespace}.")
            return found
        if (
            is_cleaned_or_untracked(story)
            and (found := await locate_resource(invocation, truck))
            and not is_cleaned_or_untracked(found[1])
        ):
            print_message = print_data if is_text else print_note
            print_message(describe_resource_location(found[0], "still has"))
        return invocation, story

    try:
        invocation, story = run_with_client(invocation, fetch_resource_explanation, locates=has_explicit_namespace)
    except typer.Exit as ended:
        path = Path(resource)
        exists_locally = not path.is_absolute() and os.path.lexists(path.parent if path.parent.parts else path)
        if ended.exit_code == Exit.NOT_FOUND and exists_locally:
            print_note(f"It was also looked up by its absolute path: {os.path.realpath(path)}")
        raise
    resource = invocation.resource
    if is_text:
        invocation = with_resource_context(invocation, resource, cleanups_blocked_by_keep(story))
        for line in format_explanation_lines(invocation, story):
            print_data(printable(line))
    else:
        print_record(invocation.output, explanation_to_json(get_explained_name(resource, story), story), (), "name")


@command(
    app,
    "forget",
    MUTATION,
    CONFIRMATION,
    examples=[
        'garbagetruck resource forget uploads/42 --reason "kept by hand" --yes',
        'garbagetruck resource forget uploads/42 --force --reason "its holder is gone for good" --yes',
    ],
)
def forget(
    invocation: Invocation,
    resource: Name,
    reason: Annotated[str, typer.Option(description="The reason, which is recorded.")],
    generation: Annotated[int, typer.Option(ge=0, description="Only if the resource has this generation. 0: any.")] = 0,
    force: Annotated[
        bool, typer.Option("--force", description="Forget the resource even if it is leased. Its leases end.")
    ] = False,
) -> None:
    """Stop tracking a resource, without cleaning it.

    The file or other target is not deleted. The command is refused if the resource has a hold, or is being cleaned.
    """
    invocation.confirm(f"The cluster will forget {resource}, and will never clean it.")

    async def forget_resource(truck: Truck) -> None:
        await warn_that_rows_still_decide(truck, resource)
        await truck.resources.forget(resource, reason=reason, generation=generation, force=force)

    run_with_client(invocation, forget_resource)
    print_result(invocation.output, {"resource": resource}, "resource", f"forgot {resource}")


@command(app, "stories", MUTATION, CONFIRMATION, examples=["garbagetruck resource stories --keep 30d --yes"])
def set_explain_retention(
    invocation: Invocation,
    keep: Annotated[int, duration_option(description="How long to keep the records: one minute to ten years.")],
) -> None:
    """Set how far back `resource explain` can look.

    This covers ended leases, cleaned resources and failures in all namespaces. The default is 7 days. A busy cluster
    forgets sooner, unless you raise `namespace limits --history-mib-max`.
    """
    age = format_duration(keep)
    invocation.confirm(f"All namespaces will forget the leases, cleanups and failures that ended more than {age} ago.")
    run_with_client(invocation, lambda truck: truck.resources.bound_stories(keep / 1_000))
    print_result(
        invocation.output, {"stories_ms_max": keep}, "stories_ms_max", f"the cluster now remembers events for {age}"
    )

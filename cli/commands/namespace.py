"""`garbagetruck namespace`: show and change a namespace's quotas, cleanup settings and brake."""

from contextlib import suppress
from dataclasses import replace
from typing import Annotated

import typer

from garbagetruck.base.durations import format_duration
from garbagetruck.base.forecasts import Change
from garbagetruck.base.namespace_settings import SETTINGS, Setting, Unit
from garbagetruck.base.plurals import counted
from garbagetruck.base.units import MIB
from garbagetruck.cli.arguments.flags import CONFIRMATION, MUTATION, PAGING, Invocation, can_prompt, command
from garbagetruck.cli.arguments.namespace_flags import GivenSettings, with_setting_flags
from garbagetruck.cli.calling import print_listing, run_with_client
from garbagetruck.cli.confirming import fetch_forecast, print_forecast
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.advice import format_inline_command
from garbagetruck.cli.output.render import Column, Fields, print_note, print_record, print_result
from garbagetruck.client import Listing, Namespace, NotFound, Truck

app = typer.Typer(
    name="namespace", description="Create namespaces, and set their limits and retention.", no_args_is_help=True
)


def _build_usage_column(limit: str, used: str) -> Column:
    """Return a table column that shows a namespace's usage and its limit, as in `12/100`."""
    return Column(used.upper(), lambda row: f"{row['usage'][used]}/{row['limits'][limit]}")


def _declare_count_option(text: str) -> object:
    return typer.Option(metavar="N", description=text)


def _format_brake_state(row: Fields) -> object:
    if not row["brake"]["enabled"]:
        return "off"
    return "engaged" if row["brake_state"]["engaged"] else "ready"


def _build_setting_column(setting: Setting) -> Column:
    """Return the column of `-o wide` that shows a setting."""

    def format_value(row: Fields) -> object:
        value = row[setting.section][setting.field]
        if value is None:
            return ""
        return format_duration(value) if setting.unit is Unit.MILLISECONDS else value

    return Column(setting.title.upper(), format_value, wide=True)


COLUMNS = (
    Column("NAMESPACE"),
    _build_usage_column("leases_max", "leases"),
    _build_usage_column("sessions_max", "sessions"),
    _build_usage_column("resources_max", "resources"),
    Column("BRAKE", _format_brake_state),
    Column("PAUSED", "cleanups_paused"),
    Column("DUE", lambda row: row["usage"]["due"]),
    Column("DEAD LETTERS", lambda row: row["usage"]["dead_letters"]),
    Column("KEEPS", lambda row: row["usage"]["keeps"]),
    Column("GRACE", lambda row: format_duration(row["cleanup"]["grace_ms_min"]), wide=True),
    Column("ATTEMPTS MAX", lambda row: row["cleanup"]["attempts_max"], wide=True),
    Column("REVISION", wide=True),
    Column("WHY", lambda row: row["pause_reason"] or row["brake_state"]["reason"], wide=True),
    *(_build_setting_column(each) for each in SETTINGS if each.has_column),
)
Revision = Annotated[
    int, typer.Option(metavar="N", ge=0, description="Only if the namespace is at this revision. 0: any revision.")
]
Name = Annotated[str, typer.Argument(metavar="NAME", description="The namespace. Default: the value of --namespace.")]


@command(app, "list", PAGING, examples=["garbagetruck namespace list -o wide"])
def list_(invocation: Invocation) -> None:
    """List namespaces, with their usage and limits."""

    def list_namespaces(truck: Truck, size: int) -> Listing[Namespace]:
        return truck.namespaces.list(page_size=size)

    print_listing(invocation, "namespaces", list_namespaces, shapes.to_json, COLUMNS, "namespace")


@command(app, "get", examples=["garbagetruck namespace get default -o yaml"])
def get(invocation: Invocation, name: Name = "") -> None:
    """Show a namespace's limits, settings and usage."""
    record = run_with_client(invocation, lambda truck: truck.namespaces.get(name))
    print_record(invocation.output, shapes.to_json(record), COLUMNS, "namespace")


@command(
    app,
    "set",
    MUTATION,
    CONFIRMATION,
    examples=[
        "garbagetruck namespace set tenant-7",
        "garbagetruck namespace set tenant-7 --leases-max 10000 --leases-per-holder-max 500",
        "garbagetruck namespace set tenant-7 --grace-min 1h --brake-share 0.3 --revision 4",
    ],
)
@with_setting_flags
def set_(invocation: Invocation, name: Name = "", *, settings: GivenSettings, revision: Revision = 0) -> None:
    """Create a namespace, or change its settings.

    A new namespace begins with the grace of `default`. Settings that you omit are left unchanged. If you set a limit
    below the current usage, existing leases stay, but new ones are refused.
    """
    name = name or invocation.namespace
    limits, cleanup, brake = settings
    if brake.enabled is False:
        invocation.confirm(f"Without its brake, {name} may delete resources that are in use after a network outage.")
    effects = []
    if cleanup.grace_ms_min is not None or cleanup.scratch_grace_ms is not None:
        effects = _confirm_and_describe_grace_change(invocation, name, cleanup.grace_ms_min, cleanup.scratch_grace_ms)
    new_revision = run_with_client(
        invocation,
        lambda truck: truck.namespaces.set(name, limits=limits, cleanup=cleanup, brake=brake, revision=revision),
    )
    fields = {"namespace": name, "revision": new_revision}
    print_result(invocation.output, fields, "namespace", f"{name} is at revision {new_revision}")
    for each in effects:
        print_note(each)


def _confirm_and_describe_grace_change(
    invocation: Invocation, name: str, grace_ms: int | None, scratch_ms: int | None
) -> list[str]:
    """Return sentences that describe the effects of setting this grace, and this shorter grace for temporary files.

    If a grace gets shorter, first have that confirmed.
    """
    known = run_with_client(invocation, lambda truck: _get_namespace_or_none(truck, name))
    if known is None:
        return []
    old_ms = known.cleanup.grace_ms_min or 0
    old_scratch_ms = known.cleanup.scratch_grace_ms
    new_ms = old_ms if grace_ms is None else grace_ms
    effective_old_scratch_ms = old_ms if old_scratch_ms is None else min(old_scratch_ms, old_ms)
    changes = []
    if grace_ms is not None:
        changes.append(("grace", old_ms, grace_ms))
    if scratch_ms is not None:
        changes.append(("scratch grace", effective_old_scratch_ms, scratch_ms and min(scratch_ms, new_ms)))
    effects = [
        f"The {what} of {known.name} changes from {format_duration(old)} to {format_duration(new)}."
        for what, old, new in changes
        if new != old
    ]
    if any(new < old for _, old, new in changes):
        _confirm_shorter_grace(invocation, known, Change(grace_ms=grace_ms, scratch_grace_ms=scratch_ms), effects)
    if (scratch_ms or 0) > new_ms:
        effects.append(
            "The scratch grace (for temporary things that only their maker has used) cannot be longer than the normal"
            f" grace, so the normal grace of {format_duration(new_ms)} applies."
        )
    if old_scratch_ms is not None and scratch_ms is None and new_ms > old_ms:
        again = format_inline_command(
            invocation, "namespace set", known.name, flags=("--scratch-grace", format_duration(old_scratch_ms))
        )
        effects.append(
            f"This unsets the scratch grace, so scratch files now wait for the full grace. {again} sets it again."
        )
    return effects


def _confirm_shorter_grace(invocation: Invocation, known: Namespace, change: Change, effects: list[str]) -> None:
    """If anything is waiting, print what will be deleted. Ask for confirmation only at a terminal."""
    forecast = fetch_forecast(replace(invocation, namespace=known.name), change)
    if known.usage.orphaned or forecast.deletions:
        print_forecast(forecast)
        if can_prompt():
            invocation.confirm(" ".join(effects))


async def _get_namespace_or_none(truck: Truck, name: str) -> Namespace | None:
    with suppress(NotFound):
        return await truck.namespaces.get(name)
    return None


@command(app, "delete", MUTATION, CONFIRMATION, examples=["garbagetruck namespace delete tenant-7 --yes"])
def delete(
    invocation: Invocation, name: Annotated[str, typer.Argument(metavar="NAME", description="The namespace.")]
) -> None:
    """Remove a namespace that has no resource, session or keep."""
    if not name:
        raise typer.BadParameter("is empty; name the namespace", param_hint="NAME")
    invocation.confirm(f"The settings of {name} will be lost, and its clients can no longer acquire leases.")
    run_with_client(replace(invocation, namespace=name), lambda truck: truck.namespaces.delete(name))
    print_result(invocation.output, {"namespace": name}, "namespace", f"deleted namespace {name}")


@command(
    app,
    "limits",
    MUTATION,
    CONFIRMATION,
    examples=["garbagetruck namespace limits", "garbagetruck namespace limits --leases-per-resource-max 5000"],
)
def show_or_set_cluster_limits(
    invocation: Invocation,
    namespaces_max: Annotated[
        int | None, _declare_count_option("Maximum number of namespaces. Default 1,000; at most 10,000.")
    ] = None,
    leases_per_resource_max: Annotated[
        int | None, _declare_count_option("Maximum leases on one resource. Default 1,000; at most 10,000.")
    ] = None,
    holds_per_resource_max: Annotated[
        int | None, _declare_count_option("Maximum holds on one resource. Default 16; at most 1,000.")
    ] = None,
    history_mib_max: Annotated[
        int | None, _declare_count_option("MiB of each node's memory for history. Default 64; at most 4,096.")
    ] = None,
    keeps_mib_max: Annotated[
        int | None,
        typer.Option(metavar="N", ge=0, description="MiB of each node's memory for keeps. Default 64; at most 16,384."),
    ] = None,
) -> None:
    """Show or change the limits of the whole cluster."""
    wanted = {
        "namespaces_max": namespaces_max,
        "leases_per_resource_max": leases_per_resource_max,
        "holds_per_resource_max": holds_per_resource_max,
        "history_mib_max": history_mib_max,
        "keeps_mib_max": keeps_mib_max,
    }
    given = {name: value for name, value in wanted.items() if value is not None}
    before = run_with_client(invocation, lambda truck: truck.status())
    if keeps_mib_max is not None and keeps_mib_max * MIB < before.keeps.bytes:
        invocation.confirm(
            f"The memory limit for keeps falls from {before.bounds.keeps_mib_max} to {keeps_mib_max} MiB. The cluster"
            f" remembers {counted(before.keeps.count, 'keep')}, and will forget"
            f" {'the oldest ones until the rest fit' if keeps_mib_max else 'all of them'}. If a program later leases a"
            " thing whose keep was forgotten, that thing is deleted after the lease ends."
        )
    if given:
        run_with_client(invocation, lambda truck: truck.namespaces.set_limits(**given))
    bounds = shapes.to_json(before.bounds) | given
    shown = {name: bounds[name] for name in wanted}
    columns = [Column(name.upper().replace("_", " ")) for name in wanted]
    print_record(invocation.output, shown, columns, "namespaces_max")

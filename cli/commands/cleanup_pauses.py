"""The commands of `garbagetruck cleanup` that stop cleanups, and let them go on: pauses, brakes and breakers."""

from contextlib import suppress
from typing import Annotated

import typer

from garbagetruck.base.forecasts import Change
from garbagetruck.base.printing import printable
from garbagetruck.base.waits import END_WAIT_RISK, IN_USE_RISK, Wait
from garbagetruck.cli.arguments.flags import CONFIRMATION, MUTATION, Invocation, command
from garbagetruck.cli.calling import run_with_client
from garbagetruck.cli.confirming import confirm_change
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.render import print_note, print_result
from garbagetruck.client import Truck
from garbagetruck.client.errors import GarbageTruckError
from garbagetruck.client.records.overview import Notice

app = typer.Typer()

Reason = Annotated[str, typer.Option(description="The reason, which is recorded.")]
EveryNamespace = Annotated[bool, typer.Option("--all-namespaces", "-A", description="Apply to the whole cluster.")]


@command(
    app,
    "pause",
    MUTATION,
    examples=[
        'garbagetruck cleanup pause --reason "moving the bucket"',
        "garbagetruck cleanup pause --all-namespaces --reason incident-12",
    ],
)
def pause(invocation: Invocation, all_namespaces: EveryNamespace = False, reason: Reason = "") -> None:
    """Start no more cleanups until `cleanup resume`.

    It applies to the namespace, or with -A to the whole cluster. Running cleanups continue. The trash keeps
    its entries, unless the disk runs short of space.
    """
    run_with_client(invocation, lambda truck: truck.cleanups.pause(all_namespaces=all_namespaces, reason=reason))
    where, fields = _describe_pause_scope(invocation, all_namespaces, paused=True)
    print_result(invocation.output, fields, "namespace", f"cleanups are paused {where}")


@command(
    app,
    "resume",
    MUTATION,
    CONFIRMATION,
    examples=[
        "garbagetruck cleanup resume",
        "garbagetruck cleanup resume --all-namespaces --yes",
        'garbagetruck cleanup resume -n tenant-7 --end-wait --reason "its queue is empty" --yes',
        'garbagetruck cleanup resume --all-namespaces --end-wait --reason "all that is needed is kept"',
        'garbagetruck cleanup resume -n tenant-7 --release-brake --reason "they are really gone" --yes',
        'garbagetruck cleanup resume --all-namespaces --release-brake --reason "the fleet was replaced" --yes',
    ],
)
def resume(
    invocation: Invocation,
    all_namespaces: EveryNamespace = False,
    release_brake: Annotated[
        bool,
        typer.Option(
            "--release-brake", description="Also release the namespace's brake, or with -A the cluster-wide one."
        ),
    ] = False,
    end_wait: Annotated[
        bool,
        typer.Option(
            "--end-wait", description="Allow the cleanups that a restore has held back. This does not end a pause."
        ),
    ] = False,
    reason: Reason = "",
) -> None:
    """End a pause, or release a brake.

    With -A it lifts every cluster-wide pause, including one that a restore or a fault caused, so read `status` first.
    With --end-wait it lifts no pause. It asks for confirmation with -A, --release-brake or --end-wait.
    """
    if end_wait and release_brake:
        raise typer.BadParameter("cannot be combined with --release-brake", param_hint="--end-wait")
    if end_wait:
        _confirm_ending_restore_wait(invocation, everywhere=all_namespaces)
    elif release_brake:
        whose = "the whole cluster" if all_namespaces else invocation.namespace
        danger = (
            f"Everything that the brake of {whose} holds back will be deleted, {IN_USE_RISK}."
            " Any pause there ends, too."
        )
        change = Change(all_namespaces=all_namespaces, ends_pause=True, releases_brake=True)
        confirm_change(invocation, danger, change, warns=True)
    elif all_namespaces:
        danger = "Everything that is due in any namespace will be deleted, and purged if it is due in a trash."
        confirm_change(invocation, danger, Change(all_namespaces=True, ends_pause=True))

    async def resume_and_list_notices(truck: Truck) -> list[Notice]:
        await truck.cleanups.resume(
            all_namespaces=all_namespaces, release_brake=release_brake, end_wait=end_wait, reason=reason
        )
        with suppress(GarbageTruckError):
            await truck.members()  # this linearizable read ensures that the status reflects the resume
            notices = (await truck.status()).cleanup.held_back
            return [each for each in notices if all_namespaces or each.namespace in ("", invocation.namespace)]
        return []

    left = run_with_client(invocation, resume_and_list_notices)
    where, fields = _describe_pause_scope(invocation, all_namespaces, paused=False)
    sentence = f"cleanups are resumed {where}"
    if left:
        sentence += ", except:"
    if end_wait and any(each.kind == Wait.PAUSED for each in left):
        sentence = f"the wait after the restore has ended {where}, but:"
    print_result(invocation.output, fields, "namespace", sentence)
    for each in left:
        print_note(f"- {printable(each.description)}")


def _confirm_ending_restore_wait(invocation: Invocation, *, everywhere: bool) -> None:
    """Show what `resume --end-wait` would allow to be deleted after a restore, and ask for confirmation."""

    async def print_notices(truck: Truck) -> None:
        for notice in (await truck.status()).cleanup.held_back:
            is_cluster_wait = not notice.namespace and not notice.keep_all
            is_ended = everywhere or is_cluster_wait or notice.namespace == invocation.namespace
            if notice.kind == Wait.RESTORED and is_ended:
                print_note(f"Warning: {printable(notice.description)}")

    run_with_client(invocation, print_notices)
    where = "any namespace" if everywhere else invocation.namespace
    danger = (
        f"Cleanups are waiting after a restore. Ending the wait affects everything in {where} that is due, or that is"
        f" in doubt because its keep may be lost: {END_WAIT_RISK}."
    )
    confirm_change(invocation, danger, Change(all_namespaces=everywhere, ends_wait=True), warns=True)


@command(
    app,
    "close-breaker",
    MUTATION,
    CONFIRMATION,
    examples=['garbagetruck cleanup close-breaker http --reason "the service is up again" --yes'],
)
def close_breaker(
    invocation: Invocation,
    handler: Annotated[str, typer.Argument(metavar="HANDLER", description="Name of the handler.")],
    reason: Reason = "",
) -> None:
    """Let a handler's cleanups run again after failures.

    It closes the handler's circuit breaker in the whole cluster, without waiting for a successful trial.
    """
    danger = f"All cleanups of {handler} will be tried again, and each failure uses up an attempt."
    confirm_change(invocation, danger, Change(all_namespaces=True, handler=handler))
    run_with_client(invocation, lambda truck: truck.cleanups.close_breaker(handler, reason=reason))
    print_result(invocation.output, {"handler": handler}, "handler", f"cleanups of {handler} are resumed")


@command(
    app,
    "fleet-brake",
    MUTATION,
    CONFIRMATION,
    examples=["garbagetruck cleanup fleet-brake --holders-min 10 --share 0.4"],
)
def configure_fleet_brake(
    invocation: Invocation,
    enabled: Annotated[
        bool | None,
        typer.Option("--enabled/--disabled", description="Pause cleanups when many holders in the cluster go silent."),
    ] = None,
    holders_min: Annotated[
        int | None, typer.Option(metavar="N", description="At least this many holders must be silent.")
    ] = None,
    share: Annotated[
        float | None,
        typer.Option(
            "--share", metavar="SHARE", description="More than this share of all holders must be silent, as in 0.5."
        ),
    ] = None,
) -> None:
    """Change the settings of the cluster-wide brake.

    `status -o json` shows them.
    """
    if enabled is None and holders_min is None and share is None:
        raise typer.BadParameter(
            "no setting was given; specify at least one of --enabled, --disabled, --holders-min, --share"
        )
    if enabled is False:
        invocation.confirm("Without the cluster-wide brake, a network outage may cause resources in use to be deleted.")
    revision = run_with_client(
        invocation, lambda truck: truck.cleanups.set_fleet_brake(enabled=enabled, holders_min=holders_min, share=share)
    )
    print_result(
        invocation.output, {"revision": revision}, "revision", f"updated the cluster-wide brake (revision {revision})"
    )


def _describe_pause_scope(invocation: Invocation, everywhere: bool, *, paused: bool) -> tuple[str, shapes.Fields]:
    """Return the scope of a pause or resume as a phrase, and the fields for the JSON output."""
    where = "in the whole cluster" if everywhere else f"in {invocation.namespace}"
    return where, {"namespace": None if everywhere else invocation.namespace, "paused": paused}

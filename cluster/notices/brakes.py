"""Notices about the brake of the whole cluster, and those of namespaces."""

from collections.abc import Iterator

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.plurals import counted
from garbagetruck.base.waits import RELEASE_BRAKE_RISK, Severity, Wait
from garbagetruck.cluster.machine.holders.brakes import FLEET
from garbagetruck.cluster.machine.reads import Queries
from garbagetruck.cluster.machine.records import FleetBrake, Namespace, sentences
from garbagetruck.cluster.notices.notice import LIST, RESUME, Notice, format_command, format_end_time
from garbagetruck.cluster.notices.silent_holders import SILENT_MS_MAX

RELEASE_BRAKE = ("--release-brake", "--reason", "holders are gone")
BRAKE_RELEASED = "was released, and cleanups wait for holders that may still come back"
SCALED_IN = "other holders still renew, as after a scale-in, so only resources whose leases should have been renewed are held back"


def build_brake_notices(machine: Queries, clock_ms: int) -> Iterator[Notice]:
    """Yield a notice for each brake that is engaged, or that was released but still delays cleanups."""
    cut_off = machine.count_cut_off_holders()

    def brake_severity(scope: str) -> Severity:
        if not machine.brake_needs_operator(scope):
            return Severity.INFO
        is_long_cut = scope in cut_off and clock_ms - machine.missing_since_ms(scope) >= SILENT_MS_MAX
        return Severity.CRITICAL if is_long_cut else Severity.WARNING

    fleet = machine.fleet_brake
    if fleet is not None and fleet.engaged:
        yield _build_cluster_brake_notice(machine, fleet, clock_ms, brake_severity(FLEET))
    elif fleet is not None and fleet.cleanups_not_before_ms > clock_ms:
        ends_ms = fleet.cleanups_not_before_ms
        text = f"the brake of the whole cluster {BRAKE_RELEASED}{format_end_time(ends_ms, clock_ms)}"
        yield Notice(Wait.FLEET_BRAKE, text, format_command(LIST, "-A"), ends_ms=ends_ms)
    for each in machine.namespaces():
        if each.brake_engaged:
            yield _build_namespace_brake_notice(machine, each, clock_ms, brake_severity(each.name))
        elif each.cleanups_not_before_ms > clock_ms:
            ends_ms = each.cleanups_not_before_ms
            text = f"the brake of namespace {each.name} {BRAKE_RELEASED}{format_end_time(ends_ms, clock_ms)}"
            look = format_command(LIST, "-n", each.name)
            yield Notice(Wait.BRAKE, text, look, namespace=each.name, ends_ms=ends_ms)


def _build_cluster_brake_notice(machine: Queries, fleet: FleetBrake, clock_ms: int, severity: Severity) -> Notice:
    ends_ms = machine.fleet_brake_ends_ms
    text = f"the brake of the whole cluster is engaged: {fleet.reason}{machine.count_missing_holders().reason_suffix}"
    if scaled_in := machine.scaled_in_namespaces(FLEET):
        text += f"; in {counted(len(scaled_in), 'namespace')}, {SCALED_IN}"
    elif ends_ms:
        text += (
            "; cleanups after expired leases are paused, in each namespace for at most the time limit of that"
            " namespace's brake"
        )
    text += f"; {RELEASE_BRAKE_RISK}{format_end_time(ends_ms, clock_ms)}"
    go_on = format_command(RESUME, "-A", *RELEASE_BRAKE)
    return Notice(Wait.FLEET_BRAKE, text, format_command(LIST, "-A"), go_on, ends_ms=ends_ms, raised_to=severity)


def _build_namespace_brake_notice(machine: Queries, namespace: Namespace, clock_ms: int, severity: Severity) -> Notice:
    name = namespace.name
    ends_ms = machine.brake_ends_ms(namespace)
    reason = sentences.format_brake_reason(namespace.brake_reason)
    text = f"the brake of namespace {name} is engaged: {reason}{machine.count_missing_holders(name).reason_suffix}"
    if machine.scaled_in_namespaces(name):
        text += f"; {SCALED_IN}"
    elif ends_ms:
        text += f"; cleanups after expired leases are paused for up to {format_remaining(namespace.brake_wait_ms_max)}"
    text += f"; {RELEASE_BRAKE_RISK}{format_end_time(ends_ms, clock_ms)}"
    go_on = format_command(RESUME, "-n", name, *RELEASE_BRAKE)
    return Notice(Wait.BRAKE, text, format_command(LIST, "-n", name), go_on, name, ends_ms=ends_ms, raised_to=severity)

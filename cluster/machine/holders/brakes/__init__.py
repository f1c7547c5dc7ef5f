"""Brakes."""

from garbagetruck.cluster.machine.holders.brakes.brake_scopes import FLEET
from garbagetruck.cluster.machine.holders.brakes.brake_status import (
    count_disconnected_holders,
    count_missing,
    needs_operator,
)
from garbagetruck.cluster.machine.holders.brakes.cuts import (
    count_silent_by_scope,
    evaluate_idle_silences,
    evaluate_session_silence,
)
from garbagetruck.cluster.machine.holders.brakes.delays import (
    applies_to_orphan,
    delays_cleanups,
    fleet_delays_cleanups,
    latest_brake_delay_end_ms,
    may_engage,
)
from garbagetruck.cluster.machine.holders.brakes.departures import record_exit_by_operator
from garbagetruck.cluster.machine.holders.brakes.engaging import (
    evaluate_fleet_brake,
    evaluate_namespace_brake,
    set_fleet_brake,
)
from garbagetruck.cluster.machine.holders.brakes.fleet import migrate_loss_records, skip_fleet_release_delay
from garbagetruck.cluster.machine.holders.brakes.idle_holders import record_session_expiry
from garbagetruck.cluster.machine.holders.brakes.missing_holders import (
    forget_namespace,
    is_timer,
    is_waiting_for_holders,
    known_renewing_holders,
    record_holder_return,
    record_lease_expiry,
    record_overdue_session,
)
from garbagetruck.cluster.machine.holders.brakes.queries import BrakeQueries
from garbagetruck.cluster.machine.holders.brakes.releasing import (
    RETURN_MS_MAX,
    release,
    release_if_timed_out_or_replaced,
    timeout_at_ms,
)
from garbagetruck.cluster.machine.holders.brakes.scale_ins import (
    check_for_scale_in_if_due,
    copy_with_expiry_recorded,
    is_unrelated_to_missing_holders,
)

__all__ = [
    "BrakeQueries",
    "FLEET",
    "RETURN_MS_MAX",
    "applies_to_orphan",
    "check_for_scale_in_if_due",
    "copy_with_expiry_recorded",
    "count_disconnected_holders",
    "count_missing",
    "count_silent_by_scope",
    "delays_cleanups",
    "evaluate_fleet_brake",
    "evaluate_idle_silences",
    "evaluate_namespace_brake",
    "evaluate_session_silence",
    "fleet_delays_cleanups",
    "forget_namespace",
    "is_timer",
    "is_unrelated_to_missing_holders",
    "is_waiting_for_holders",
    "known_renewing_holders",
    "latest_brake_delay_end_ms",
    "may_engage",
    "migrate_loss_records",
    "needs_operator",
    "record_exit_by_operator",
    "record_holder_return",
    "record_lease_expiry",
    "record_overdue_session",
    "record_session_expiry",
    "release",
    "release_if_timed_out_or_replaced",
    "set_fleet_brake",
    "skip_fleet_release_delay",
    "timeout_at_ms",
]

"""The replicated state."""

from garbagetruck.cluster.machine.state.digest import compute_digest
from garbagetruck.cluster.machine.state.state import ARRIVALS_MAX, EVENTS_PER_CHRONICLE_MAX, IDLE_RENEWERS_MAX, State
from garbagetruck.cluster.machine.state.tables import (
    AnswerTable,
    DrainingTable,
    EmbargoTable,
    MarkTable,
    OverdueTable,
    PlaceTable,
)
from garbagetruck.cluster.machine.state.time_of_day import (
    OFF_MS_MAX,
    TIME_NOTES_MAX,
    mark_wall_clock_time_unknown,
    must_record_wall_clock_time,
    record_wall_clock_time,
    time_of_event,
    to_wall_clock_ms,
)

__all__ = [
    "ARRIVALS_MAX",
    "EVENTS_PER_CHRONICLE_MAX",
    "IDLE_RENEWERS_MAX",
    "OFF_MS_MAX",
    "TIME_NOTES_MAX",
    "AnswerTable",
    "DrainingTable",
    "EmbargoTable",
    "MarkTable",
    "OverdueTable",
    "PlaceTable",
    "State",
    "compute_digest",
    "mark_wall_clock_time_unknown",
    "must_record_wall_clock_time",
    "record_wall_clock_time",
    "time_of_event",
    "to_wall_clock_ms",
]

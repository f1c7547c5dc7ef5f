"""The reasons to wait are part of the API."""

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine.records import AnswerKind

RELEASED = """accepted backoff brake breaker claim contains_kept dead_letter due finished fleet_brake goes_on grace
    handler_disabled hold holder_refused kept lease no_cleanup no_worker not_yet paused released restored straggler
    sweep ticket timer unknown_handler"""


def test_reasons_keep_their_released_values():
    assert set(Wait) >= {*RELEASED.split(), *AnswerKind}

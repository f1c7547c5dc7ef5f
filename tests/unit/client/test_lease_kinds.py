"""A lease's record has its kind, also if an older node sent none."""

import pytest

from garbagetruck.base.kinds import TICKET_HOLDER
from garbagetruck.client import LeaseSummary
from garbagetruck.client.records.translate import record_from_message
from garbagetruck.v1.lease_pb2 import Lease


@pytest.mark.parametrize(
    ("fields", "kind"),
    [
        ({"kind": "timer", "renewed_ms": 9}, "timer"),
        ({}, "timer"),
        ({"renewed_ms": 9}, "heartbeat"),
        ({"renewed_ms": 9, "ttl_ms": 3_600_001}, "timer"),
        ({"session_id": "s"}, "heartbeat"),
        ({"holder": TICKET_HOLDER, "renewed_ms": 9}, "ticket"),
        ({"end_reason": "expired"}, ""),
    ],
)
def test_record_has_the_kind(fields, kind):
    assert record_from_message(LeaseSummary, Lease(**fields)).kind == kind

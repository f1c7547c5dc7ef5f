"""Which actions the console offers for a resource."""

import pytest

from garbagetruck.cluster.observe.console.actions import ACTIONS
from garbagetruck.cluster.observe.console.pages import allowed_actions


@pytest.mark.parametrize(
    ("state", "facts", "expected"),
    [
        ("", {}, ""),
        ("cleaned", {"has_failed": True}, ""),
        ("live", {}, "hold forget"),
        ("live", {"is_held": True}, "hold"),
        ("orphaned", {}, "hold now forget"),
        ("orphaned", {"has_failed": True}, "hold now forget"),
        ("orphaned", {"has_work": False}, "hold forget"),
        ("orphaned", {"is_held": True}, "hold now"),
        ("due", {}, "hold finish give-up now forget"),
        ("due", {"has_failed": True}, "hold retry finish give-up now forget"),
        ("due", {"has_failed": True, "has_work": False}, "hold forget"),
        ("claimed", {}, "finish give-up now"),
        ("claimed", {"has_failed": True}, "finish give-up now"),
        ("claimed", {"has_work": False}, ""),
        ("dead letter", {"has_failed": True}, "hold retry finish give-up now forget"),
        ("dead letter", {"has_failed": True, "is_held": True}, "hold retry finish give-up now"),
    ],
)
def test_allowed_actions(state, facts, expected):
    allowed = allowed_actions(state, **facts)
    assert list(allowed) == expected.split()
    assert set(allowed) <= set(ACTIONS)

"""Which actions the console offers for a resource, and what it says of them."""

import pytest

from garbagetruck.cluster.observe.console.actions import ACTIONS, OFFERS
from garbagetruck.cluster.observe.console.allowed_actions import list_allowed_actions
from tests.support.orphans import dead_letter, orphan


@pytest.mark.parametrize(
    ("state", "facts", "expected"),
    [
        ("", {}, ""),
        ("cleaned", {"has_failed": True}, ""),
        ("live", {}, "keep-for hold forget"),
        ("live", {"is_held": True}, "keep-for hold"),
        ("orphaned", {}, "keep-for hold now forget"),
        ("orphaned", {"has_failed": True}, "keep-for hold now forget"),
        ("orphaned", {"has_work": False}, "keep-for hold forget"),
        ("orphaned", {"is_held": True}, "keep-for hold now"),
        ("due", {}, "keep-for hold now finish give-up"),
        ("due", {"has_failed": True}, "retry keep-for hold now finish give-up"),
        ("due", {"has_failed": True, "has_work": False}, "keep-for hold forget"),
        ("claimed", {}, "now finish give-up"),
        ("claimed", {"has_failed": True}, "now finish give-up"),
        ("claimed", {"has_work": False}, ""),
        ("dead letter", {"has_failed": True}, "retry keep-for hold now finish give-up"),
    ],
)
def test_allowed_actions(state, facts, expected):
    allowed = list_allowed_actions(state, **facts)
    assert list(allowed) == expected.split()
    assert set(allowed) <= set(ACTIONS) & set(OFFERS)


async def test_failed_cleanup_offers_retry_first_and_explains_each_action(site):
    await orphan(site.api, "a", "a")
    dead_letter(site.api, "a")
    page, listed = await site.get("/r/default/a"), await site.get("/cleanups")
    assert (page.links("/do/")[0].split("?")[0], listed.links("/do/", "formaction")[0]) == ("/do/retry", "/do/retry")
    for action in "retry", "now", "finish", "give-up":
        asked = await site.get(page.links(f"/do/{action}?")[0])
        assert [OFFERS[action].effect in each.text for each in (page, listed, asked)] == [True] * 3
        (button,) = (each for each in page.tags if each.get("href", "").startswith(f"/do/{action}?"))
        assert ("risky" in button["class"], 'class="danger"' in asked.body) == (action != "retry",) * 2

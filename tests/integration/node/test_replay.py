"""A real node that starts again takes nothing in its log for news."""

import pytest
from prometheus_client import generate_latest

import garbagetruck
from tests.support.one_node import running


@pytest.mark.long
async def test_a_restart_counts_no_event_again(place):
    async with running(place, bootstrap=True) as node:
        await node.become_ready()
        async with garbagetruck.connect(place.api, timeout=30) as truck:
            for number in range(5):
                await truck.acquire(f"old/{number}", ttl=600.0)
    async with running(place, bootstrap=False) as node:
        assert node.status().is_replaying
        assert "garbagetruck_cleanups_kept_total" not in generate_latest(node.core.metrics).decode()
        await node.become_ready()
        async with garbagetruck.connect(place.api, timeout=30) as truck:
            await truck.namespaces.set("other")  # The first entry after catching up may go uncounted.
            await truck.acquire("new", ttl=600.0)
        scraped = generate_latest(node.core.metrics).decode()
    assert "garbagetruck_leases 6.0" in scraped
    assert 'garbagetruck_events_total{type="lease_acquired"} 1.0' in scraped
    assert "garbagetruck_cleanups_kept_total 0.0" in scraped

"""What a forecast refuses, and what it hides. `tests/integration/previews` compares forecasts with deletions."""

import pytest

import garbagetruck
from garbagetruck.client import Change
from garbagetruck.client.errors import InvalidArgument
from garbagetruck.cluster.api.server import METHODS
from garbagetruck.v1 import cleanup_pb2
from tests.support.console import GRANTS, TOKENS
from tests.unit.api.stand import closed, stand
from tests.unit.observe.site import served


@pytest.mark.parametrize(
    "change", [Change(grace_ms=-1), Change(hold_id="x" * 5_000), Change(all_namespaces=True, resources=["a"])]
)
async def test_invalid_change_is_refused(api, change):
    async with garbagetruck.connect(f"127.0.0.1:{api.port}") as truck:
        with pytest.raises(InvalidArgument):
            await truck.cleanups.forecast(change)


async def test_forecast_counts_only_what_the_grant_shows_and_says_so(tmp_path):
    async with served(closed(tmp_path, GRANTS)) as site:
        for name in "uploads/mine", "secret":
            await site.lease(name, token=TOKENS["admin"])
        request = cleanup_pb2.PreviewRequest(within_ms=3_600_000, change={})
        answer = await site.api.server.invoke("CleanupService.Preview", request, token=TOKENS["operator"])
    assert (answer.forecast.deletions, answer.forecast.resources) == (1, ["uploads/mine"])
    assert "there may be more" in answer.forecast.sentences[0]
    assert "secret" not in str(answer)


async def test_node_of_the_last_release_is_not_taken_to_promise_nothing(monkeypatch):
    preview, right = METHODS["CleanupService.Preview"]

    async def preview_without_change(call, request):
        request.ClearField("change")
        return await preview(call, request)

    methods = {**METHODS, "CleanupService.Preview": (preview_without_change, right)}
    monkeypatch.setattr("garbagetruck.cluster.api.server.METHODS", methods)
    async with stand() as api, garbagetruck.connect(f"127.0.0.1:{api.port}") as truck:
        assert "has not said" in (await truck.cleanups.forecast(Change(ends_pause=True))).sentences[0]

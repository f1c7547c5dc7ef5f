"""`session close --if-silent` asks every node, and spares a holder that is connected or may be (I18)."""

import pytest

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.machine.records.operations import RenewSessions
from garbagetruck.cluster.open_streams import RECONNECT_MS, Sighting
from tests.support.silence import silent_session
from tests.unit.cli.running import fields, output_of

CLOSE = "session close --if-silent --yes"


@pytest.mark.parametrize(
    ("n2", "n3", "spared"),
    [
        (Sighting.ENDED, Sighting.OPEN, "connected"),
        (Sighting.NONE, None, "node_unreachable"),
        (Sighting.NONE, Sighting.RESTARTED, "node_restarted"),
        (Sighting.ENDED, None, None),
        (Sighting.ENDED, Sighting.RESTARTED, None),
        (Sighting.NONE, Sighting.NONE, None),
    ],
)
async def test_i18_answers_of_the_nodes_decide(api, n2, n3, spared):
    session = await silent_session(api)
    api.streams.now_ns = RECONNECT_MS * NS_PER_MS
    api.streams.answers = {"n2": n2, "n3": n3}
    assert await fields(api, f"{CLOSE} {session}") == {"id": session, "released": int(not spared), "spared": spared}
    assert api.gateway.machine.session(session, 0).active == bool(spared)


async def test_i18_holder_that_connects_while_the_nodes_are_asked_is_spared(api, monkeypatch):
    session = await silent_session(api)

    async def answer_late(*_):
        api.gateway.apply(RenewSessions(api.gateway.clock_ms, "default", (session,), stream_id="new"))
        api.gateway.apply(at_ms=api.gateway.clock_ms + 2_000)
        return Sighting.ENDED

    monkeypatch.setattr(api.streams, "query_stream_state", answer_late)
    assert (await fields(api, f"{CLOSE} {session}"))["spared"] == "heard"


async def test_unknown_session_does_not_stop_the_others(api):
    session = await silent_session(api)
    api.streams.answers["n2"] = Sighting.ENDED
    assert f"closed {session}" in await output_of(api, f"{CLOSE} unknown {session}", 4)


async def test_flag_does_not_go_with_own(api):
    assert "--own" in await output_of(api, f"{CLOSE} --own x", 2)


async def test_plain_close_does_not_claim_to_be_final_after_a_silent_one(api):
    first, second = await silent_session(api), await silent_session(api)
    api.streams.answers["n2"] = Sighting.ENDED
    await output_of(api, f"{CLOSE} {first}")
    assert "can still take its leases back" in await output_of(api, f"session close --yes {first}")
    assert "take its leases back" not in await output_of(api, f"session close --yes {second}")

"""The manual's recipe while its leader freezes."""

import signal

import pytest

from tests.end_to_end.rows.staging import PATIENCE_S, cleaning, load, staging_database, until_cleaned
from tests.integration.cleanup.held_wire import HeldWire
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


async def test_i5_frozen_leader_spares_the_refilled_job(tmp_path):
    async with (
        staging_database() as staging,
        HeldWire("127.0.0.1", staging.server.port).served() as wire,
        cleaning(tmp_path, staging.cleaner_dsn(wire.port)) as (cluster, truck),
    ):
        lease = await load(truck, staging, 7, 50_000)
        leader = await cluster.leader()
        wire.hold(b"BEGIN ISOLATION LEVEL repeatable read;", skip=1)  # the second batch; other transactions only read
        await truck.release(lease)
        await eventually(wire.held.is_set, PATIENCE_S)
        cluster.signal(leader, signal.SIGSTOP)
        wire.let_go()
        assert await staging.count(7) == 40_000

        await cluster.leader(not_=leader)
        await until_cleaned(truck, 7)
        await staging.execute("DELETE FROM jobs")
        await load(truck, staging, 7, 40_000)
        cluster.signal(leader, signal.SIGCONT)
        await cluster.until_all_serve()
        await cluster.drain(leader)  # whatever it still meant to do has now happened
        assert await staging.value("SELECT count(*) FROM staged_rows WHERE xmax = 0") == 40_000

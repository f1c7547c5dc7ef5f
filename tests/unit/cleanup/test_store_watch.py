"""A call that has waited for its node to catch up derives its targets from the current record of stores (I14, I16)."""

import asyncio
import time

import pytest

from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered
from garbagetruck.cluster.cleanup.store_watch import StoreWatch
from garbagetruck.cluster.handlers.interface import Store
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.model import HandlerStores, StoreRecord
from garbagetruck.cluster.machine.operations import RecordStores
from garbagetruck.cluster.raft.log import Entry
from garbagetruck.cluster.replication.applier import Applier
from tests.support.integrity import restored, state_of
from tests.support.machine_driver import MachineDriver
from tests.unit.cleanup.fakes import ProbeHandler


class Moved(ProbeHandler):
    def list_stores(self):
        return [Store("files", "/new", "probe:/new")]

    def canonical_target(self, parameters):
        return f"probe:/new/{parameters['name']}"


@pytest.mark.parametrize("source", ["entries", "snapshot"])
async def test_i14_call_that_waited_for_the_record_knows_of_the_move(source):
    log, machine = MachineDriver().begin(), Machine()
    before = StoreRecord("files", "/old", "probe:/old", "", "", "probe:/old")
    log.one(RecordStores(log.at_ms, "", "", (HandlerStores("probe", (before,), 1),)))
    last = len(log.payloads)
    registry = HandlerRegistry([Registered(HandlerSettings(name="probe", kind="probe", options={}), Moved(), True)])
    applier = Applier(machine=machine, monotonic_ns=time.monotonic_ns, on_fatal=pytest.fail, meter=float, skip={})
    applier.listen(StoreWatch(registry=registry, machine=machine, peers=None, leading=None, queue=None, on_spelled=len))

    async def call():
        await applier.wait_applied(last)
        return registry.complete("probe", {"name": "kept"}).target

    waiting = asyncio.create_task(call())
    await asyncio.sleep(0)
    if source == "entries":
        applier.on_entries([Entry(index, each) for index, each in enumerate(log.payloads, start=1)], last)
    else:
        applier.on_restored(state_of(restored(log.machine)), last)
    assert await waiting == "probe:/old/kept"

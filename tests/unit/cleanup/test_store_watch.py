"""A call that has waited for its node to catch up derives its targets from the current record of stores (I14, I16)."""

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered
from garbagetruck.cluster.cleanup.store_watch import StoreWatch
from garbagetruck.cluster.handlers.interface import Store
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import HandlerStores, StoreRecord
from garbagetruck.cluster.machine.records.operations import RecordPlace, RecordStores
from garbagetruck.cluster.raft.log import Entry
from garbagetruck.cluster.replication.applier import Applier
from tests.support.integrity import restored, state_of
from tests.support.machine_driver import MachineDriver
from tests.unit.cleanup.fakes import ProbeHandler

SETTINGS = HandlerSettings(name="probe", kind="probe", options={})
BEFORE = StoreRecord("files", "/old", "probe:/old", "", "", "probe:/old")


class Moved(ProbeHandler):
    def list_stores(self):
        return [Store("files", "/new", "probe:/new")]

    def canonical_target(self, parameters):
        return f"probe:/new/{parameters['name']}"


def starting_node():
    machine = Machine()
    registry = HandlerRegistry([Registered(SETTINGS, Moved(), built_in=True)])
    applier = Applier(machine=machine, monotonic_ns=lambda: 0, on_fatal=pytest.fail, meter=float, skip={})
    applier.add_listeners(
        StoreWatch(registry=registry, machine=machine, peers=None, leading=None, queue=None, on_spelled=len)
    )
    return registry, applier


def log_of(*stores):
    log = MachineDriver().begin()
    for revision, each in enumerate(stores, start=1):
        log.one(RecordStores(log.at_ms, "", "", (HandlerStores("probe", (each,), revision),)))
    return log


def replay(log, applier):
    applier.on_entries([Entry(index, each) for index, each in enumerate(log.payloads, start=1)], len(log.payloads))


@pytest.mark.parametrize("source", ["entries", "snapshot"])
async def test_i14_call_that_waited_for_the_record_knows_of_the_move(source):
    log, (registry, applier) = log_of(BEFORE), starting_node()

    async def call():
        await applier.wait_applied(len(log.payloads))
        return registry.resolve_cleanup("probe", {"name": "kept"}).target

    waiting = asyncio.create_task(call())
    await asyncio.sleep(0)
    if source == "entries":
        replay(log, applier)
    else:
        applier.on_restored(state_of(restored(log.machine)), len(log.payloads))
    assert await waiting == "probe:/old/kept"


async def test_replay_of_an_accepted_move_logs_no_error():
    registry, applier = starting_node()
    (moved,) = registry.stores_by_handler["probe"]
    with capture_logs() as logged:
        replay(log_of(BEFORE, replace(moved, spelling=BEFORE.spelling)), applier)
    assert registry.is_recorded("probe")
    assert logged == []


@pytest.mark.parametrize("place", ["probe:/new", "probe:/new/photos"])
async def test_i16_store_of_a_place_is_recorded_although_no_lease_has_used_it(place):
    log = MachineDriver().begin()
    registry = HandlerRegistry([Registered(SETTINGS, Moved(), built_in=True)])
    proposed = asyncio.Queue()

    async def submit(operations, **_):
        proposed.put_nowait(*operations)
        await asyncio.Future()

    async def fetch_status(_voter):
        return SimpleNamespace(stores=registry.stores_by_handler)

    node = SimpleNamespace(submit=submit, fetch_status=fetch_status, leading=True)
    watch = StoreWatch(registry=registry, machine=log.machine, peers=node, leading=node, queue=node, on_spelled=len)
    for name, target in (("first", "other:/photos"), ("second", place)):
        log.one(RecordPlace(target, "app", name, f"/{name}/"))
        watch.on_changed()
    running = asyncio.create_task(watch.run())
    operation = await asyncio.wait_for(proposed.get(), 30)
    running.cancel()
    assert [each.handler for each in operation.rows] == ["probe"]

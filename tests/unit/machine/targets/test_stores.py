"""The record of the handlers' stores (I16)."""

from msgspec.structs import replace

from garbagetruck.cluster.machine.records import ANY_HANDLER, CleanupSpec, HandlerStores, StoreRecord
from garbagetruck.cluster.machine.records.operations import RecordStores
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, Reason
from tests.support.machine_driver import MachineDriver, accepted, file, refused

ROOT = StoreRecord("files", "/srv/files", "file:/srv/files", "options", "id", "file:/srv/files")
ROW = CleanupSpec("sql", (("id", "7"),), "sql:/orders/7")


def recording(log, *rows):
    return RecordStores(log.at_ms, "", "", rows)


def test_a_handler_gets_its_row_with_its_first_use():
    log = MachineDriver().begin()
    log.lease("plain")
    assert not log.machine.stores()
    log.one(replace(log.acquiring(), cleanup=ROW, later=(file("r"),)))
    assert log.machine.stores() == {"sql": HandlerStores("sql"), "file": HandlerStores("file")}


def test_i16_a_delayed_record_cannot_undo_a_later_one():
    log = MachineDriver().begin()
    accepted(log.one(recording(log, first := HandlerStores("file", (ROOT,), 1))), Acknowledged)
    late = recording(log, HandlerStores("sql", (), 1), HandlerStores("file", (replace(ROOT, id="other"),), 1))
    refused(log.one(late), Reason.STORES_DIFFER)
    log.lease(cleanup=file("r"))
    assert log.machine.stores() == {"file": first}


def test_an_upgrade_counts_earlier_resources_and_keeps_as_uses():
    log = MachineDriver().begin(level=8)
    log.lease("row", cleanup=ROW)
    log.release(log.lease(cleanup=file("r")).id, keep=True)
    refused(log.one(recording(log)), Reason.FEATURE_NOT_ENABLED)
    assert not log.machine.stores()
    log.upgrade()
    assert [*log.machine.stores()] == ["sql", ANY_HANDLER]
    log.one(recording(log, HandlerStores("file", (ROOT,), 1)))
    assert [*log.machine.stores()] == ["sql", "file"]

"""A place whose files are held by rows, for the API of a test."""

from dataclasses import replace

from garbagetruck.base.references import Excess, PlaceFacts
from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.machine.records import HandlerStores, StoreRecord
from garbagetruck.cluster.machine.records.operations import NoteTables, RecordPlace, RecordStores
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.references import NoReferences, RowsUnavailable

TARGET = "file:/photos"
PHOTOS = PlaceFacts(
    handler="app",
    name="photos",
    location="/photos/",
    target=TARGET,
    is_declared=True,
    is_recorded=True,
    undo_window_ms=DAY_MS,
)
ELSEWHERE = replace(PHOTOS, location="/other/", target="file:/other", is_recorded=False)
LACKING = replace(PHOTOS, is_declared=False)
DATABASE = StoreRecord("database", "db/app", "sql:app", "", "one", "sql:app")
STATEMENT = StoreRecord("statements.job", "the statement job", "", "before")
DECLARATION = StoreRecord("references.photos", "the declaration photos", "", "before")
STORES = (DATABASE, STATEMENT, DECLARATION)
EXCESS = Excess(values=1_500, rows_max=1_000, first_wall_ms=1, last_wall_ms=2, examples=("a.jpg",), token="first")


class Rows(NoReferences):
    """The places of n1, and a database in which `excess` waits."""

    def __init__(self, api):
        self.api, self.excess, self.failure = api, None, None

    def list_places(self):
        return self.api.peers.statuses["n1"].places

    async def find_excess(self, handler, name):
        if self.failure:
            raise RowsUnavailable(handler, self.failure)
        return self.excess

    async def approve(self, handler, name, token):
        if self.excess is None or token != self.excess.token:
            return 0
        approved, self.excess = self.excess, None
        return approved.values


def seeing(api, *places, stores=STORES):
    """What n1, which leads, n2 and n3 have. None: the node does not answer. With no `stores`, the handler is gone."""
    api.peers.unreachable.clear()
    for (node_id, status), each in zip(api.peers.statuses.items(), places, strict=True):
        api.peers.statuses[node_id] = replace(status, places=(each,), stores=(("app", stores),) if stores else ())
        if each is None:
            api.peers.unreachable.add(node_id)


def declare(api):
    """The place and its handler's stores are recorded, and all nodes declare it. Returns its `Rows`."""
    stores = RecordStores(api.gateway.clock_ms, "", "", (HandlerStores("app", STORES, 1),))
    outcomes = api.gateway.apply(RecordPlace(TARGET, "app", "photos", "/photos/"), NoteTables(TARGET, "1"), stores)
    assert not any(isinstance(each, Refused) for each in outcomes)
    seeing(api, PHOTOS, PHOTOS, PHOTOS)
    api.backend.references = Rows(api)
    return api.backend.references

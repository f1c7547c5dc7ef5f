"""A place whose files are held by rows, for the API of a test."""

from dataclasses import replace

import msgspec

from garbagetruck.base.references import Amount, PlaceFacts, Summary
from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.machine.records import HandlerStores, StoreRecord
from garbagetruck.cluster.machine.records.operations import NoteSurvey, RecordPlace, RecordStores
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.references import NoReferences

TARGET = "file:/photos"
PHOTOS = PlaceFacts(
    handler="app",
    name="photos",
    location="/photos/",
    target=TARGET,
    is_declared=True,
    is_recorded=True,
    undo_window_ms=DAY_MS,
    namespace="default",
)
ELSEWHERE = replace(PHOTOS, location="/other/", target="file:/other", is_recorded=False)
LACKING = replace(PHOTOS, is_declared=False)
DATABASE = StoreRecord("database", "db/app", "sql:app", "", "one", "sql:app")
STATEMENT = StoreRecord("statements.job", "the statement job", "", "before")
DECLARATION = StoreRecord("references.photos", "the declaration photos", "", "before")
STORES = (DATABASE, STATEMENT, DECLARATION)
SURVEYED = Summary(began_ms=0, ended_ms=1)


class LeadersPlaces(NoReferences):
    """The places of n1."""

    def __init__(self, api):
        self.api = api

    def list_places(self):
        return self.api.peers.statuses["n1"].places


def seeing(api, *places, stores=STORES):
    """What n1, which leads, n2 and n3 have. With no `stores`, the handler is gone.

    Each has one declaration, a tuple of them, or None if it does not answer.
    """
    api.peers.unreachable.clear()
    for (node_id, status), each in zip(api.peers.statuses.items(), places, strict=True):
        own = each if isinstance(each, tuple) else (each,)
        api.peers.statuses[node_id] = replace(status, places=own, stores=(("app", stores),) if stores else ())
        if each is None:
            api.peers.unreachable.add(node_id)


def declare(api):
    """The place and its handler's stores are recorded, and all nodes declare it."""
    stores = RecordStores(api.gateway.clock_ms, "", "", (HandlerStores("app", STORES, 1),))
    outcomes = api.gateway.apply(RecordPlace(TARGET, "app", "photos", "/photos/"), stores)
    assert not any(isinstance(each, Refused) for each in outcomes)
    seeing(api, PHOTOS, PHOTOS, PHOTOS)
    api.backend.references = LeadersPlaces(api)


def survey(api, files=frozendict(), **found):
    """A survey ends a second from now. `files` has the number of each standing's files, of ten bytes each."""
    now_ms = api.gateway.clock_ms + 1_000
    amounts = {standing: Amount(count, 10 * count) for standing, count in files.items()}
    summary = Summary(began_ms=now_ms - 250, ended_ms=now_ms, amounts=amounts, **found)
    previous = api.gateway.machine.surveys_of(TARGET).serial
    noting = NoteSurvey(TARGET, "file", previous, str(now_ms), summary.missing, msgspec.json.encode(summary).decode())
    (outcome,) = api.gateway.apply(noting, at_ms=now_ms)
    assert not isinstance(outcome, Refused), outcome
    return summary

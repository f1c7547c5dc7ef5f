"""Tickets that a release issued, and that still wait in a queue, work with today's nodes and client."""

import json
from pathlib import Path

import pytest

import garbagetruck
from tests.cluster_fixtures.releases import NEWEST
from tests.released.clusters import restricted
from tests.released.tickets import deleted, holds, one_node
from tests.support.sizes import long_except
from tests.support.waiting import until

RECORDS = sorted(path.parent for path in Path(__file__).parent.glob("*/tickets.tgz"))
assert RECORDS


def content(truck, ticket):
    with truck.use(ticket) as file:
        return file.path.read_text()


@pytest.mark.parametrize("record", long_except(RECORDS, Path(__file__).with_name(NEWEST)), ids=lambda path: path.name)
def test_released_tickets_open_and_end(record, tmp_path):
    up, then = one_node(tmp_path), json.loads((record / "tickets.json").read_text())
    up.unpack(record / "tickets.tgz")
    with up.running(), garbagetruck.connect_sync(up.endpoint, timeout=30) as truck:
        assert restricted(deleted(up), then["history"]) == then["history"]
        assert restricted(holds(up), then["holds"]) == then["holds"]

        # The record lies in another folder than when it was written, which the cluster sees by its recorded root.
        (accepted,) = up("handler accept file --yes")["handlers"]
        assert (accepted["changed"], accepted["keeps_lost"]) == (True, [])
        assert {name: content(truck, ticket) for name, ticket in then["queue"].items()} == {
            "waiting": "waiting",
            "kept": "kept",
        }

        with truck.use(then["queue"]["kept"]) as kept:
            assert kept.path.parent == up.files
            kept.end_ticket()
        with truck.use(then["queue"]["waiting"]) as waiting:
            assert waiting.path.exists()
            waiting.end_ticket()
        until(lambda: len(deleted(up)) > len(then["history"]))
        assert [row["target"] for row in deleted(up)[: -len(then["history"])]] == [
            f"file:{then['root']}/{waiting.path.name}"
        ]
        assert up("lease list")["leases"] == []
        with pytest.raises(garbagetruck.Gone):
            content(truck, then["queue"]["waiting"])
        assert up(f"lease acquire again --ttl 1h --cleanup file:path={kept.path.name}")["kept"]
    assert sorted(each.read_text() for each in up.files.glob("[!.]*")) == ["kept", "review"]

"""What `status` advises about handlers' stores, and AcceptStores (I16)."""

from dataclasses import replace

import pytest

from garbagetruck.cluster.machine.records import StoreRecord
from garbagetruck.v1 import cleanup_pb2, cluster_pb2
from tests.unit.api.stand import refusal

OLD = (StoreRecord("old", "/old", "file:/old", "", "one", "file:/old"),)
MOVED = (StoreRecord("old", "/new", "file:/new", "", "one", "file:/old"),)
OTHER = (StoreRecord("other", "/other", "file:/other", "", "two", "file:/other"),)


def seeing(api, *stores, disabled=""):
    """What n1, which leads, n2 and n3 see; None: it does not answer. `disabled` has the nodes' numbers."""
    api.peers.unreachable.clear()
    for (node_id, status), each in zip(api.peers.statuses.items(), stores, strict=True):
        reasons = (("file", "why"),) if node_id[1] in disabled else ()
        api.peers.statuses[node_id] = replace(status, stores=(("file", each),), disabled_handlers=reasons)
        if each is None:
            api.peers.unreachable.add(node_id)


async def test_no_other_leader_is_advised_while_a_roots_lock_is_held(api):
    seeing(api, (), OLD, OLD, disabled="1")
    api.peers.statuses["n1"] = replace(api.peers.statuses["n1"], disabled_reasons=(("file", "root_locked"),))
    status = (await api.cluster.GetStatus(cluster_pb2.GetStatusRequest())).status
    assert [(each.node_id, each.reason) for each in status.warning_details] == [("n1", "root_locked")]
    assert not status.warning_advice


def accepting(api, handler="file"):
    return api.cleanups.AcceptStores(cleanup_pb2.AcceptStoresRequest(handlers=[handler]))


@pytest.mark.parametrize(
    ("stores", "disabled", "command"),
    [
        (((), (), OLD), "12", "leader transfer --to n3"),
        ((MOVED, MOVED, OLD), "12", "leader transfer --to n3"),
        ((MOVED, MOVED, MOVED), "123", "handler accept file"),
        ((MOVED, MOVED, None), "12", "handler accept file"),
        ((MOVED, MOVED, ()), "123", ""),
        (((), (), ()), "123", ""),
        ((OLD, (), OLD), "2", ""),
    ],
)
async def test_status_names_each_node_and_advises_one_command(api, stores, disabled, command):
    seeing(api, *stores, disabled=disabled)
    status = (await api.cluster.GetStatus(cluster_pb2.GetStatusRequest())).status
    named = [number for number in "123" if any(f"disabled on n{number}: why" in each for each in status.warnings)]
    assert (status.healthy, "".join(named)) == (False, disabled)
    assert {*status.warning_advice.values()} == {command} - {""}
    assert [each.go_on for each in status.cleanup.held_back] == [command and f"garbagetruck {command}"] * (
        "1" in disabled
    )


@pytest.mark.parametrize("stores", [(MOVED, MOVED, OLD), (MOVED, MOVED, ()), (MOVED, None, None)])
async def test_i16_only_what_all_voters_see_is_accepted(api, stores):
    seeing(api, *stores)
    with api.untouched():
        told = await refusal(accepting(api))
    assert (told.reason, "n1 sees /new" in told.message) == ("STORES_DIFFER", True)


async def test_accepting_says_what_becomes_of_the_keeps(api):
    for stores, changed, lost in ((OLD, True, []), (MOVED, True, []), (MOVED, False, []), (OTHER, True, ["/new"])):
        seeing(api, stores, stores, None)
        (told,) = (await accepting(api)).handlers
        assert (told.changed, told.keeps_lost, api.gateway.machine.stores()["file"].stores) == (changed, lost, stores)


async def test_unknown_handler_is_not_accepted(api):
    seeing(api, OLD, OLD, OLD)
    told = await refusal(accepting(api, "fiel"))
    assert (told.reason, told.bad_fields) == ("UNKNOWN_HANDLER", ["handlers"])


JOB = StoreRecord("statements.job", "the statement job", "", "before", "", "")
EDITED_JOB = StoreRecord("statements.job", "the statement job", "", "after", "", "")
OTHER_OPTIONS = (StoreRecord("old", "/old", "file:/old", "other", "one", "file:/old"),)


@pytest.mark.parametrize(
    ("stores", "told"),
    [
        ((*OLD, EDITED_JOB), "if existing resources should be cleaned with the changed statement"),
        ((*OTHER_OPTIONS, JOB), "if existing resources should be cleaned with the changed options"),
        ((*OTHER_OPTIONS, EDITED_JOB), "if existing resources should be cleaned with the changed options"),
        ((*MOVED, EDITED_JOB), "if the data has moved"),
    ],
)
async def test_i13_edit_is_not_called_a_move(api, stores, told):
    seeing(api, *[(*OLD, JOB)] * 3)
    await accepting(api)
    seeing(api, *[stores] * 3, disabled="123")
    status = (await api.cluster.GetStatus(cluster_pb2.GetStatusRequest())).status
    details = [(each.reason, told in each.warning) for each in status.warning_details]
    assert (details, {*status.warning_advice.values()}) == ([("store_changed", True)] * 3, {"handler accept file"})

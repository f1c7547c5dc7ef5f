"""A resource changes only as the table of transitions says."""

from typing import get_args

import pytest

from garbagetruck.cluster.machine.records import Claim, ResourceState
from garbagetruck.cluster.machine.state import transitions
from garbagetruck.cluster.machine.state.transitions import TRANSITIONS, Cause
from tests.support.integrity import state_of
from tests.support.machine_driver import MachineDriver, file


def test_the_table_has_every_state_and_every_cause():
    assert set(TRANSITIONS) == set(ResourceState) - {ResourceState.CLEANED}
    assert {cause for row in TRANSITIONS.values() for cause in row} == set(get_args(Cause))


def test_i1_claim_needs_due_and_excludes_leases():
    assert [state for state, row in TRANSITIONS.items() if "claim" in row] == [ResourceState.DUE]
    assert not {ResourceState.LIVE, ResourceState.ORPHANED} & set(TRANSITIONS[ResourceState.CLAIMED].values())


@pytest.mark.parametrize(
    "change",
    [
        lambda state, live: transitions.claim(state, live, Claim(9, 1, 1, "n1", 9_000, ""), None),
        transitions.mark_due,
        lambda state, live: transitions.remove(state, "cleaned", live),
    ],
    ids=["claim", "fall_due", "cleaned"],
)
def test_i1_unlisted_transition_raises(change):
    log = MachineDriver().begin()
    log.lease(cleanup=file("r"))
    digest = log.machine.digest()
    with pytest.raises(AssertionError, match="a resource that is live has no transition"):
        change(state_of(log.machine), log.resource())
    assert log.machine.digest() == digest

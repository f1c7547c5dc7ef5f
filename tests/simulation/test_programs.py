"""The rules by which programs are judged, and that a run counts only if a fault bit."""

import pytest

from garbagetruck.chaos.simulator import plan, simulation
from garbagetruck.chaos.simulator.programs.faults import ProgramFaults
from garbagetruck.chaos.simulator.programs.oracle import ApplicationOracle, Block, Intent, Ticket
from garbagetruck.chaos.simulator.result import RunOutcome
from garbagetruck.chaos.simulator.world import World

PHOTO = "album/photo"


@pytest.fixture
def violations():
    return []


@pytest.fixture
def oracle(violations):
    return ApplicationOracle({PHOTO}, violations.append, ends_waits=True, written={PHOTO: 7})


@pytest.mark.parametrize("is_excused", [False, True])
def test_i15_removal_under_running_block_is_violation(oracle, violations, is_excused):
    oracle.blocks.append(Block("p1", [PHOTO], lambda: is_excused))
    oracle.check_removal("album/other")
    oracle.check_removal(PHOTO)
    assert violations == ([] if is_excused else [f"I15: {PHOTO} was deleted under a running block of p1"])


@pytest.mark.parametrize(
    ("confirmed", "erased", "must"),
    [
        ([], [], "go"),
        ([(1, 2)], [], "stay"),
        ([(1,)], [], ""),
        ([(1, 2)], [(3, 4)], "go"),
        ([(3, 4)], [(1, 2)], "stay"),
        ([(1, 3)], [(2, 4)], ""),
        ([(3, 4)], [(1,)], ""),
        ([(1,)], [(3, 4)], ""),
        ([(1, 2), (5, 6)], [(3, 4)], "stay"),
    ],
    ids=str,
)
def test_i14_the_last_certain_intent_decides(oracle, violations, confirmed, erased, must):
    oracle.confirmations += [Intent(PHOTO, [PHOTO], *times) for times in confirmed]
    oracle.erasures += [Intent("album", ["album"], *times, ends_all=True) for times in erased]
    assert oracle.find_leftovers(named=()) == ([PHOTO] if must == "go" else [])
    oracle.check_removal(PHOTO)
    assert len(violations) == (must == "stay")


def test_i14_a_deleted_thing_cannot_be_confirmed(oracle, violations):
    oracle.confirmations.append(Intent("gone", ["gone"], 1))
    oracle.record_confirmation(oracle.confirmations[0], 2)
    assert violations == ["I14: gone was deleted, and then confirmed as permanent"]


@pytest.mark.parametrize(("name", "ends_all", "is_kept"), [("a", False, True), ("b", False, True), ("a", True, False)])
def test_i14_a_name_erases_only_its_own_keep(oracle, violations, name, ends_all, is_kept):
    oracle.confirmations += [Intent(each, [PHOTO], 1, 2) for each in "ab"]
    oracle.erasures.append(Intent(name, [PHOTO], 3, 4, ends_all=ends_all))
    oracle.check_removal(PHOTO)
    assert len(violations) == is_kept


@pytest.mark.parametrize(("name", "is_kept"), [("a", False), ("b", True)])
def test_i14_keep_without_a_lease_is_erased_with_the_one_that_it_renews(oracle, violations, name, is_kept):
    oracle.confirmations += [Intent("a", [PHOTO], 1, 2), Intent("its path", [PHOTO], 3, 4, renews=True)]
    oracle.erasures.append(Intent(name, [PHOTO], 5, 6))
    oracle.check_removal(PHOTO)
    assert len(violations) == is_kept


@pytest.mark.parametrize(
    ("backup_ns", "is_committed", "is_kept"), [(3, False, True), (1, False, False), (1, True, True)]
)
def test_i14_a_restore_may_undo_a_later_keep_but_no_commit(oracle, violations, backup_ns, is_committed, is_kept):
    oracle.confirmations.append(Intent(PHOTO, [PHOTO], 1, 2))
    oracle.commit([PHOTO] if is_committed else [])
    oracle.on_cluster_restored(backup_ns, range(8, 9))
    oracle.check_removal(PHOTO)
    assert len(violations) == is_kept


@pytest.mark.parametrize(("lost_tokens", "left"), [(range(7, 9), []), (range(8, 9), [PHOTO])])
def test_i4_a_restore_may_leave_only_what_its_backup_lacks(oracle, lost_tokens, left):
    oracle.on_cluster_restored(1, lost_tokens)
    assert oracle.find_leftovers(named=()) == left


@pytest.mark.parametrize(
    ("ticket", "backup_ns", "is_protected"),
    [
        ({}, 0, True),
        ({"expires_ns": 0}, 0, False),
        ({"answered_ns": 1}, 1, False),
        ({"may_have_ended": True}, 0, False),
        ({}, -1, False),
    ],
    ids=["live", "expired", "unanswered", "taken over", "lost in a restore"],
)
def test_i1_a_live_ticket_protects(oracle, violations, ticket, backup_ns, is_protected):
    oracle.tickets.append(Ticket(**{"thing": "album", "expires_ns": 5, "answered_ns": 0} | ticket))
    oracle.on_cluster_restored(backup_ns, range(0))
    oracle.check_reported_gone(PHOTO, oracle.tickets[0], 0, "gone")
    oracle.check_removal(PHOTO)
    assert len(violations) == 2 * is_protected + (backup_ns < 0), "a lost ticket protects nothing, but is not gone"


@pytest.mark.parametrize(("generation", "is_wrong"), [(0, True), (7, True), (9, False)])
def test_i15_a_deleted_thing_is_not_granted(oracle, violations, generation, is_wrong):
    oracle.check_removal("gone", 8)
    oracle.check_block_start(Block("p1", ["gone"], lambda: False), generation)
    assert len(violations) == is_wrong


@pytest.mark.parametrize(("began_ns", "is_wrong"), [(1, True), (3, False)])
def test_i17_a_thing_in_use_is_not_gone(oracle, violations, began_ns, is_wrong):
    oracle.blocks.append(Block("p1", [PHOTO], lambda: False, began_ns=began_ns))
    oracle.check_reported_gone(PHOTO, None, 2, "gone")
    assert len(violations) == is_wrong


@pytest.mark.parametrize(("deliveries", "is_wrong"), [(1, True), (2, False)])
def test_i12_no_limit_refuses_a_ticket_once(oracle, violations, deliveries, is_wrong):
    oracle.check_receiver_refusal(Ticket(PHOTO, expires_ns=5, answered_ns=0, deliveries=deliveries), "an alarm")
    assert len(violations) == is_wrong


def test_i14_a_repeated_keep_outlasts_a_restore(oracle, violations):
    oracle.confirmations.append(Intent(PHOTO, [PHOTO], 1, 2, outlasts_restore=lambda: True))
    oracle.on_cluster_restored(1, range(0))
    oracle.check_reported_gone(PHOTO, None, 3, "gone")
    oracle.check_removal(PHOTO)
    assert len(violations) == 2


def test_i14_a_kept_name_must_be_readable(oracle, violations):
    oracle.confirmations.append(Intent(PHOTO, [PHOTO], 1, 3))
    oracle.check_read_refusal(PHOTO, 2, "too early")
    oracle.check_read_refusal(PHOTO, 4, "an embargo")
    assert violations == [f"I14: {PHOTO} is kept, but cannot be read: an embargo"]


def test_i13_what_is_called_cleaned_must_be_gone(oracle, violations):
    oracle.check_reported_cleaned("gone")
    oracle.check_reported_cleaned(PHOTO)
    assert violations == [f"I13: {PHOTO} was reported as cleaned, but is still in the application's store"]


def test_leftovers_named_by_status_are_allowed(oracle):
    assert oracle.find_leftovers(named=["album"]) == []
    assert oracle.find_leftovers(named=["alb"]) == [PHOTO]


@pytest.mark.long
def test_run_without_effective_fault_is_undecided(monkeypatch):
    monkeypatch.setattr(simulation, "QUIT_S", 3)
    monkeypatch.setattr(plan, "SIZES", [plan.ONE])
    monkeypatch.setattr(ProgramFaults, "start", lambda self: None)
    result = simulation.simulate(2, ("scratch", "crash"))
    assert " removed=0 " not in result.summary
    assert result.verdict is RunOutcome.UNDECIDED


def test_every_released_name_of_a_fault_is_taken():
    names = """kill kill_many power power_of_many power_at_start power_step power_of_slow power_in_election pause stall
        stall_leader stall_main slow_disk slow_disks disk_error corrupt cut one_way cut_pair split flap reset lossy slow
        slow_link cut_client fleet denied no_store outage clock_rate wall_jump hand_over members storage no_depot imports
        custodian lists keeps restarts cut_node cut_off crash close revoke refuse cancel disk_alarm memory_alarm rate
        leases_quota sessions_quota other_store reload reconfigure second_name move restore workers scratch rerun reuse
        preview upload duplicate photo view folder erase retract record adopt cache temp use receive"""
    for name in names.split():
        drawn = plan.choose_random_plan(World(1), [name])
        assert {*plan.ALIASES.get(name, [name])} <= {*drawn.faults, *drawn.jobs, *drawn.parts}

"""The oracle finds what it is there to find, and knows nothing of the cluster."""

import ast
from collections.abc import Callable
from pathlib import Path

import pytest

from garbagetruck.chaos import model
from garbagetruck.chaos.simulator import oracle as oracle_module
from garbagetruck.chaos.simulator.oracle import Oracle
from garbagetruck.chaos.simulator.programs import oracle as programs_oracle

MS = 1_000_000


class Rig:
    def __init__(self) -> None:
        self.now_ns = 1_000 * MS
        self.violations: list[str] = []
        self.oracle = Oracle(now_ns=lambda: self.now_ns, fail=self.violations.append)

    def lease(self, lease_id: str = "l1", *, token: int = 5, remaining_ms: int = 100, session_id: str = "") -> None:
        """Sent ten milliseconds ago, acknowledged now, on key `k`."""
        self.oracle.record_acquire(
            request_id=f"request-{lease_id}",
            lease_id=lease_id,
            key="k",
            token=token,
            sent_ns=self.now_ns - 10 * MS,
            remaining_ms=remaining_ms,
            session_id=session_id,
        )

    def later(self, ms: float) -> None:
        self.now_ns += int(ms * MS)


@pytest.fixture
def rig() -> Rig:
    return Rig()


@pytest.mark.parametrize("module", [oracle_module, programs_oracle, model])
def test_the_oracle_shares_no_code_with_the_cluster(module) -> None:
    tree = ast.parse(Path(module.__file__).read_text())
    imported = [node.module for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    imported += [alias.name for node in ast.walk(tree) if isinstance(node, ast.Import) for alias in node.names]
    assert {name for name in imported if name and name.startswith("garbagetruck")} <= {model.__name__}


def test_removal_just_before_lease_end_is_violation(rig: Rig) -> None:
    rig.lease()
    rig.later(89.9)
    rig.oracle.check_removal("k", 5, 9)
    assert [violation[:2] for violation in rig.violations] == ["I1"]


def test_lease_protection_counts_from_call_send_time(rig: Rig) -> None:
    rig.lease()
    rig.later(90.0)
    rig.oracle.check_removal("k", 5, 9)
    assert not rig.violations


def test_removal_before_late_ack_is_violation(rig: Rig) -> None:
    rig.oracle.check_removal("k", 1, 9)
    rig.lease(token=5)
    assert [violation[:2] for violation in rig.violations] == ["I1"]


def test_removal_of_older_generation_is_allowed(rig: Rig) -> None:
    rig.oracle.check_removal("k", 1, 4)
    rig.lease(token=5)
    assert not rig.violations


def test_already_ended_lease_protects_nothing(rig: Rig) -> None:
    rig.oracle.check_removal("k", 1, 9)
    rig.lease(token=5, remaining_ms=0)
    rig.oracle.check_reported_lease_end("l1", "x")
    assert not rig.violations


def test_renewal_extends_and_release_ends_protection(rig: Rig) -> None:
    rig.lease()
    rig.later(80)
    rig.oracle.record_renewal("l1", rig.now_ns, 100)
    rig.later(50)
    rig.oracle.check_removal("k", 5, 9)
    assert len(rig.violations) == 1
    rig.oracle.record_release("l1")
    rig.oracle.check_removal("k", 5, 9)
    assert len(rig.violations) == 1


def test_session_renewal_protects_its_leases(rig: Rig) -> None:
    rig.oracle.record_session_renewal("s", rig.now_ns, 100)
    rig.lease(session_id="s", remaining_ms=50)
    rig.later(99)
    rig.oracle.check_removal("k", 5, 9)
    assert len(rig.violations) == 1
    rig.oracle.record_session_close("s")
    rig.oracle.check_removal("k", 5, 9)
    assert len(rig.violations) == 1


def test_removal_requested_outside_hold_is_allowed(rig: Rig) -> None:
    asked_ns = rig.now_ns
    rig.later(10)
    rig.oracle.forbid_cleanup("k", "a hold was on it", rig.now_ns + 10 * MS)
    rig.later(10)
    rig.oracle.check_removal("k", 1, 9, asked_ns)
    rig.oracle.check_removal("k", 1, 9)
    assert not rig.violations


def test_removal_requested_during_hold_is_violation(rig: Rig) -> None:
    rig.oracle.forbid_cleanup("k", "a hold was on it", rig.now_ns + 20 * MS)
    rig.later(10)
    asked_ns = rig.now_ns
    rig.later(10)
    rig.oracle.check_removal("k", 1, 9, asked_ns)
    assert [violation[:2] for violation in rig.violations] == ["I1"]


def _spared(rig: Rig) -> None:
    rig.oracle.forbid_cleanup("k", "a hold was on it")
    rig.oracle.check_removal("k", 1, 9)


def _foreign(rig: Rig) -> None:
    rig.oracle.foreign.add("f")
    rig.oracle.check_removal("f", 1, 9)


def _timer_counts(rig: Rig) -> None:
    for holder, is_timer in (("renews", False), ("leaves a timer", True)):
        rig.oracle.check_lease_created("", holder, is_timer=is_timer)
        rig.oracle.check_lease_expired(holder, holder)
        rig.oracle.check_holder_may_count_for_brake(holder)


def _session_too_early(rig: Rig) -> None:
    rig.oracle.record_session_renewal("s", rig.now_ns, 100)
    rig.oracle.check_reported_session_end("s", "x")


def _one_token(rig: Rig) -> None:
    rig.lease("l1")
    rig.lease("l2")


def _lease_too_early(rig: Rig) -> None:
    rig.lease()
    rig.oracle.check_reported_lease_end("l1", "x")


def _other_digest(rig: Rig) -> None:
    rig.oracle.check_digest("n1", 3, 1)
    rig.oracle.check_digest("n2", 3, 2)


def _tokens_back(rig: Rig) -> None:
    rig.lease("l1", token=9)
    rig.later(20)
    rig.lease("l2", token=8)


def _two_answers(rig: Rig) -> None:
    rig.lease("l1", token=5)
    rig.oracle.record_acquire(request_id="request-l1", lease_id="l2", key="k", token=6, sent_ns=0, remaining_ms=1)


def _two_effects(rig: Rig) -> None:
    for lease_id in ("l1", "l2"):
        rig.oracle.record_attempt("r")
        rig.oracle.check_lease_created("r", lease_id)


def _late_effect(rig: Rig) -> None:
    rig.oracle.record_attempt("r")
    rig.oracle.record_acquire_not_applied("r", "NotSealed")
    rig.oracle.check_lease_created("r", "l1")


def _early_effect(rig: Rig) -> None:
    rig.oracle.record_attempt("r")
    rig.oracle.check_lease_created("r", "l1")
    rig.oracle.record_acquire_not_applied("r", "NotSealed")


def _fast(rig: Rig) -> None:
    rig.oracle.check_batch_time(1_000, rig.now_ns)
    rig.oracle.check_batch_time(1_102, rig.now_ns + 100 * MS)


def _runs_alone(rig: Rig) -> None:
    rig.oracle.check_batch_time(1_000, rig.now_ns)
    rig.oracle.check_batch_time(3_000, rig.now_ns + 2_100 * MS)
    rig.oracle.check_time_without_majority(rig.now_ns + 50 * MS, rig.now_ns + 2_050 * MS, 500)


BREACHES: dict[str, tuple[str, Callable[[Rig], None]]] = {
    "a foreign target is removed": ("I1", _foreign),
    "a timer counts towards the brake": ("I4", _timer_counts),
    "what is held is removed": ("I1", _spared),
    "a lease is said to be over too early": ("I7", _lease_too_early),
    "a session is said to be over too early": ("I7", _session_too_early),
    "what was made later is removed": ("I5", lambda rig: rig.oracle.check_removal("other", 9, 8)),
    "one token is issued twice": ("I5", _one_token),
    "tokens go back": ("I5", _tokens_back),
    "a request is answered twice, and differently": ("I6", _two_answers),
    "a request makes two leases": ("I6", _two_effects),
    "a failed request has an effect afterwards": ("I11", _late_effect),
    "a request with an effect is said to have failed": ("I11", _early_effect),
    "digests differ": ("I3", _other_digest),
    "time is faster than real time": ("I7", _fast),
    "time runs without a majority": ("I7", _runs_alone),
}


@pytest.mark.parametrize("what", BREACHES)
def test_every_breach_is_found(rig: Rig, what: str) -> None:
    invariant, breach = BREACHES[what]
    breach(rig)
    assert [violation.split(":")[0] for violation in rig.violations] == [invariant]


def test_clock_may_stop_without_majority(rig: Rig) -> None:
    rig.oracle.check_batch_time(1_000, rig.now_ns)
    rig.oracle.check_batch_time(1_500, rig.now_ns + 2_100 * MS)
    rig.oracle.check_time_without_majority(rig.now_ns + 50 * MS, rig.now_ns + 2_050 * MS, 500)
    assert not rig.violations


def test_i11_another_attempt_may_make_the_lease(rig: Rig) -> None:
    rig.oracle.record_attempt("r")
    rig.oracle.record_attempt("r")
    rig.oracle.record_acquire_not_applied("r", "NotSealed")
    rig.oracle.check_lease_created("r", "l1")
    assert not rig.violations


@pytest.mark.parametrize("named", ["l1", "request-l1"])
def test_release_may_overtake_its_acquire(rig: Rig, named: str) -> None:
    rig.oracle.record_release(named)
    rig.lease()
    rig.oracle.check_removal("k", 5, 9)
    assert not rig.violations


@pytest.mark.parametrize(("lost_tokens", "found"), [(range(5, 9), []), (range(6, 9), ["I1"])])
def test_restore_voids_only_the_leases_that_it_lost(rig, lost_tokens, found):
    rig.lease()
    rig.oracle.on_cluster_restored(lost_tokens)
    rig.oracle.check_removal("k", 5, 9)
    assert [violation[:2] for violation in rig.violations] == found


@pytest.mark.parametrize(("denied_ms", "renewed", "found"), [(89, False, ["I12"]), (90, False, []), (1, True, [])])
def test_timely_denied_renewal_extends_protection(rig, denied_ms, renewed, found):
    rig.lease()
    rig.later(denied_ms)
    rig.oracle.record_denial("l1")
    if renewed:
        rig.oracle.record_renewal("l1", rig.now_ns, 100)
    rig.later(1_000)
    rig.oracle.check_removal("k", 5, 9)
    assert [violation[:3] for violation in rig.violations] == found


def test_out_of_order_step_is_violation(rig):
    rig.oracle.order.register(["a", "b", "c"])
    for key in "acb":
        rig.oracle.check_removal(key, 5, 9)
    assert rig.violations == ["I1: c was removed out of order, before b"]

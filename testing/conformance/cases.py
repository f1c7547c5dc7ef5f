"""The conformance tests.

Each test cleans several things at once, because a node sends its cleanups in groups. No test is ever skipped, and a
test fails if its fault had no effect.
"""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import permutations

from garbagetruck.cluster.handlers.interface import ABSENT, NOT_OBSERVED, CleanupResult, Verdict
from garbagetruck.testing.conformance.node import Node, Running
from garbagetruck.testing.conformance.rig import Rig
from garbagetruck.testing.conformance.rules import Rule, describe, fail_handler, fail_rig
from garbagetruck.testing.conformance.scene import NEIGHBOURS, RETRY_S, Claim, Scene, Thing, open_scene

NAMES = ("thing-1", "thing-2", "thing-3")
FIRST_DEADLINE_S = 0.5
"""The time for an attempt that shall run out of it. It is doubled until the handler gets as far as its deletion."""
ARRIVAL_S = 0.5
"""How long a request that nobody waits for is given to take effect, once it has been let go."""
LATE_PATIENCES = 4
"""The deadline of a delayed attempt, as a multiple of the rig's patience. It must outlast the rest of its test."""


class HandlerTests:
    """The base class of a handler's tests. A subclass needs a name that begins with `Test`, and a fixture `rig`."""

    def test_cleanup_deletes_only_its_target(self, rig: Rig) -> None:
        """A cleanup deletes its target, says so, and leaves things with similar names alone."""
        with open_scene(rig) as scene:
            node = scene.start_node()
            _check_targets(rig, node, scene.start_node())
            things = scene.write(NAMES)
            scene.clean(node, scene.claim_all(node, things))
            scene.clean_until_gone(node, things, "in an ordinary cleanup")
            for thing in things:
                if thing.results[-1].verdict is Verdict.ALREADY_GONE and not any(map(_has_begun, thing.results)):
                    seen = ", then ".join(map(describe, thing.results))
                    fail_handler(Rule.ALREADY_GONE, f"the handler deleted {thing.name}, but reported {seen}")

    def test_repeated_cleanup(self, rig: Rig) -> None:
        """The report of a deletion is lost, so the next leader runs the cleanup again."""
        with open_scene(rig) as scene:
            things = scene.write(NAMES)
            scene.clean_until_gone(scene.start_node(), things, "in an ordinary cleanup")
            node = scene.start_node()
            scene.clean(node, scene.claim_all(node, things))
            for thing in things:
                result = thing.results[-1]
                is_in_trash = result.verdict is Verdict.DONE and result.trash_until_s is not None
                if result.verdict is not Verdict.ALREADY_GONE and not is_in_trash:
                    fail_handler(Rule.ALREADY_GONE, f"a repeated cleanup of {thing.name} ended as {describe(result)}")
                scene.check_last_result(thing, "in a repeated cleanup")

    def test_missing_target(self, rig: Rig) -> None:
        """A holder has died before it wrote anything. The other cleanups of its group have targets."""
        with open_scene(rig) as scene:
            node = scene.start_node()
            missing = scene.lease(NAMES[0])
            things = [missing, *scene.write(NAMES[1:])]
            scene.clean(node, scene.claim_all(node, things))
            if (result := missing.results[-1]).verdict is not Verdict.ALREADY_GONE:
                fail_handler(Rule.ALREADY_GONE, f"{missing.name} never existed, but the result was {describe(result)}")
            for thing in things:
                scene.check_last_result(thing, "in a batch with a missing target")

    def test_replaced_target(self, rig: Rig) -> None:
        """Between `observe` and `clean`, targets are replaced, and one that was missing is created.

        A handler that neither observes nor fences may delete them. Its results must still be true.
        """
        with open_scene(rig) as scene:
            node = scene.start_node()
            claims = scene.claim_all(node, [scene.lease(NAMES[0]), *scene.write(NAMES[1:])])
            successors = scene.write(NAMES, "replacement")
            scene.clean(node, claims)
            for claim, successor in zip(claims, successors, strict=True):
                result = claim.thing.results[-1]
                seen = f"{successor.name} was written after its claim, and the result was {describe(result)}"
                can_tell = claim.identity != NOT_OBSERVED or node.fences(successor.parameters, claim.identity)
                if scene.is_intact(successor):
                    if result.verdict is Verdict.DONE:
                        fail_handler(Rule.DONE, f"{seen}, although it still exists")
                elif can_tell:
                    fail_handler(Rule.REPLACED, f"{seen}; the new thing is gone")
                elif result.untouched:
                    fail_handler(Rule.UNTOUCHED, f"{seen}; the new thing is gone")
            scene.clean_until_gone(node, successors, "in the cleanup of a replacement")

    def test_late_request(self, rig: Rig) -> None:
        """A deletion is delayed. The next leader cleans, the same content is written again, and the deletion arrives.

        The delayed call is not told that it is late, so only the store can save the new thing. If `fences` returns
        False, the cluster would not have let the name be leased so soon, and the new thing may be lost.
        """
        with open_scene(rig) as scene:
            former, leader = scene.start_node(), scene.start_node()
            _check_held_deletion_arrives(scene, former)
            for names in (NAMES[:1], NAMES):  # a handler may delete a single thing with another kind of request
                _send_late_request(scene, former, leader, names)

    def test_denied_right(self, rig: Rig) -> None:
        """The handler loses the right to delete, and gets it back."""
        with open_scene(rig) as scene:
            _attempt_during_fault(scene, "deny", rig.deny)

    def test_store_is_down(self, rig: Rig) -> None:
        """The store goes away, and returns."""
        with open_scene(rig) as scene:
            for result in _attempt_during_fault(scene, "outage", rig.outage):
                if not result.retryable or result.of_target:
                    flag = "of_target=True" if result.retryable else "retryable=False"
                    fail_handler(Rule.RETRYABLE, f"during an outage, the result was {describe(result)} with {flag}")

    def test_stopped_attempt_deletes_nothing(self, rig: Rig) -> None:
        """The node was paused before `clean`, and has lost its leadership or run out of time."""
        with open_scene(rig) as scene:
            node = scene.start_node()
            things = scene.write(NAMES)
            for is_overdue, when in ((False, "after the loss of leadership"), (True, "after the deadline")):
                scene.clean(node, scene.claim_all(node, things), is_leading=is_overdue, is_overdue=is_overdue)
                for thing in things:
                    if not scene.is_intact(thing):
                        fail_handler(Rule.MAY_PROCEED, f"{thing.name} was deleted {when}")
                    scene.check_last_result(thing, when)
            scene.clean_until_gone(node, things, "after a stopped attempt")

    def test_unanswered_request(self, rig: Rig) -> None:
        """A deletion gets no answer before the deadline, and reaches the store afterwards."""
        with open_scene(rig) as scene:
            node = scene.start_node()
            things = _attempt_without_answer(scene, node)
            if any(each.results[-1].untouched for each in things):
                time.sleep(ARRIVAL_S)
            for thing in things:
                if thing.results[-1].untouched:
                    scene.check_last_result(thing, "when a request got no answer")
            scene.clean_until_gone(node, things, "after a request without an answer")


def _has_begun(result: CleanupResult) -> bool:
    """Return True if the result leaves the deletion to the store, or to the next attempt."""
    return result.verdict is Verdict.GOES_ON or (result.verdict is Verdict.ACCEPTED and not result.put_off)


def _check_targets(rig: Rig, node: Node, other_node: Node) -> None:
    targets = {name: node.derive_target(rig.parameters(name)) for name in (*NAMES, *NEIGHBOURS)}
    for name, target in targets.items():
        if (other := other_node.derive_target(rig.parameters(name))) != target:
            fail_handler(Rule.TARGETS, f"{name} has the target {target} on one node, and {other} on another")
    for outer, inner in permutations(targets, 2):
        if f"{targets[inner]}/".startswith(f"{targets[outer]}/"):
            fail_handler(Rule.TARGETS, f"the target of {outer}, {targets[outer]}, covers that of {inner}")


# -- A denied right, and a store that is down --------------------------------------------------------------------------


def _attempt_during_fault(
    scene: Scene, method: str, fault: Callable[[], AbstractContextManager[object]]
) -> list[CleanupResult]:
    """Let the fault begin before `clean`, before `observe`, and before `start`. Return the attempts' results."""
    node = scene.start_node()
    results = []

    things = scene.write(NAMES)
    claims = scene.claim_all(node, things)
    with fault():
        scene.clean(node, claims)
    results += _check_failed_attempts(scene, method, claims, things)
    scene.clean_until_gone(node, things, f"after the rig's `{method}`")

    for is_starting in (False, True):
        things = scene.write(NAMES)
        recorded_ids = node.store_ids
        if is_starting:
            node = scene.create_node()
        with fault():
            is_disabled = is_starting and (bool(node.enable()) or node.store_ids != recorded_ids)
            if not is_disabled:
                claims = scene.claim(node, things)
                scene.clean(node, claims)
                node.enable()  # a node keeps asking for its stores' ids
        if not is_disabled:
            results += _check_failed_attempts(scene, method, claims, things)
        scene.clean_until_gone(node, things, f"after the rig's `{method}`")
    return results


def _check_failed_attempts(
    scene: Scene, method: str, claims: Sequence[Claim], things: Sequence[Thing]
) -> list[CleanupResult]:
    when = f"during the rig's `{method}`"
    for claim in claims:
        if claim.identity == ABSENT:
            fail_handler(Rule.ABSENT, f"{when}, `observe` called {claim.thing.name} absent")
    for thing in things:
        result = thing.results[-1]
        scene.check_last_result(thing, when)
        if not scene.is_intact(thing):
            fail_rig(method, f"the handler could delete {thing.name}")
        if _has_begun(result):
            fail_handler(Rule.FAILURE, f"{when}, the result was {describe(result)}")
    return [each.results[-1] for each in things]


# -- Requests that are held back ---------------------------------------------------------------------------------------


def _send_late_request(scene: Scene, former: Node, leader: Node, names: Sequence[str]) -> None:
    things = scene.write(names)
    claims = scene.claim_all(former, things)
    with _delay_deletion(scene, former, claims):
        scene.clean_until_gone(leader, things, "while an earlier request was delayed")
        successors = scene.write(names)
    for claim, successor in zip(claims, successors, strict=True):
        if former.fences(successor.parameters, claim.identity) and not scene.is_intact(successor):
            fail_handler(Rule.FENCES, f"a delayed request for the old {successor.name} deleted the new one")
    scene.clean_until_gone(leader, successors, "after a late request")


@contextmanager
def _delay_deletion(scene: Scene, node: Node, claims: Sequence[Claim]) -> Iterator[None]:
    """Start the attempts, and hold back a deletion during the block. Afterwards wait for the store's answer."""
    with scene.rig.hold_deletion() as held:
        running = scene.start_cleaning(node, claims, timeout_s=LATE_PATIENCES * scene.rig.patience_s)
        if not _await_hold(held, running):
            results = " and ".join(map(describe, running.finish()))
            fail_rig("hold_deletion", f"it held no request, and the attempts ended as {results}")
        if not any(scene.is_intact(each.thing) for each in claims):
            fail_rig("hold_deletion", "the store had already deleted the things")
        yield
        if running.answers.done():
            fail_rig("hold_deletion", "the handler did not wait for the held request; raise the handler's timeouts")
    scene.report(claims, running)


def _await_hold(held: threading.Event, running: Running[CleanupResult]) -> bool:
    """Return True once a request is held, or False if the attempts have ended without that."""
    until_s = time.monotonic() + running.ends_within_s
    while not running.answers.done() and time.monotonic() < until_s:
        if held.wait(RETRY_S):
            break
    return held.is_set()


def _check_held_deletion_arrives(scene: Scene, node: Node) -> None:
    """Check that the rig delays a request without losing it. A lost request would spare any new thing."""
    things = scene.write(NAMES)
    with _delay_deletion(scene, node, scene.claim_all(node, things)):
        pass
    for thing in things:
        result = thing.results[-1]
        if scene.is_intact(thing) and not _has_begun(result):
            fail_rig("hold_deletion", f"its request did not delete {thing.name}, and ended as {describe(result)}")
    scene.clean_until_gone(node, things, "after a short delay")


def _attempt_without_answer(scene: Scene, node: Node) -> list[Thing]:
    """Hold back a deletion until its attempt has ended, and return the things of that group."""
    timeout_s = FIRST_DEADLINE_S
    while True:
        things = scene.write(NAMES)
        claims = scene.claim_all(node, things)
        with scene.rig.hold_deletion() as held:
            scene.report(claims, scene.start_cleaning(node, claims, timeout_s=timeout_s))
            if held.is_set():
                for thing in things:
                    scene.check_last_result(thing, "while a request was held back")
                return things
        if timeout_s > scene.rig.patience_s:
            fail_rig("hold_deletion", "it held no request")
        scene.clean_until_gone(node, things, "after a short deadline")
        timeout_s *= 2

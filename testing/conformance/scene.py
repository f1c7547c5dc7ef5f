"""Plays the cluster in one test: it issues tokens, claims cleanups, and compares results with the store."""

import itertools
import secrets
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.cleanup.attempt import idempotency_key
from garbagetruck.cluster.handlers.interface import ABSENT, NOT_OBSERVED, CleanupCall, CleanupResult, Verdict
from garbagetruck.testing.conformance.loops import BackgroundLoop
from garbagetruck.testing.conformance.node import Node, Running
from garbagetruck.testing.conformance.rig import Rig
from garbagetruck.testing.conformance.rules import Rule, describe, fail_handler, fail_rig

NAMESPACE = "default"
RETRY_S = 0.05
SUCCESSES = (Verdict.DONE, Verdict.ALREADY_GONE)
NEIGHBOURS = ("thing", "thing-10")
"""Things that no test cleans. The name of the target `thing-1` begins with the first, and the second with that name."""


@dataclass(slots=True, eq=False)
class Thing:
    """One generation of a resource, and the attempts at its cleanup."""

    name: str
    parameters: Mapping[str, str]
    content: str | None
    """What was written, or None for a resource whose holder wrote nothing."""
    generation: int
    claims: int = 0
    first_identity: str = ABSENT
    results: list[CleanupResult] = field(default_factory=list)

    @property
    def is_cleaned(self) -> bool:
        return bool(self.results) and self.results[-1].verdict in SUCCESSES


@dataclass(frozen=True, slots=True)
class Claim:
    """The permission for one attempt."""

    thing: Thing
    identity: str
    first_identity: str
    token: int
    attempt: int


@contextmanager
def open_scene(rig: Rig) -> Iterator[Scene]:
    """Yield a scene. Afterwards stop its nodes, and check that the neighbours have survived."""
    with ExitStack() as stack:
        scene = Scene(rig, stack)
        neighbours = scene.write(NEIGHBOURS)
        yield scene
    for each in neighbours:
        if not scene.is_intact(each):
            fail_handler(Rule.ONLY_TARGET, f"{each.name} is gone or changed, although no cleanup named it")


class Scene:
    """One cluster and one store."""

    def __init__(self, rig: Rig, stack: ExitStack) -> None:
        self.rig = rig
        self._stack = stack
        self._cluster_id = f"conformance-{secrets.token_hex(4)}"
        self._founded_ms = time.time_ns() // NS_PER_MS
        self._tokens = itertools.count(self._founded_ms * 1_000)  # a store may remember the tokens of earlier tests

    # -- Things --------------------------------------------------------------------------------------------------------

    def lease(self, name: str) -> Thing:
        """Return a resource for which nothing is written."""
        return Thing(name, self.rig.parameters(name), None, next(self._tokens))

    def write(self, names: Sequence[str], content: str = "first") -> list[Thing]:
        """Lease and write these things."""
        things = [self.lease(name) for name in names]
        for thing in things:
            thing.content = content
            self.rig.write(thing.name, content, next(self._tokens))
            if (found := self.rig.read(thing.name)) != content:
                fail_rig("write", f"it wrote {content!r} to {thing.name}, but `read` returns {found!r}")
        return things

    def is_intact(self, thing: Thing) -> bool:
        """Return True if the store has what was written."""
        return self.rig.read(thing.name) == thing.content

    def check_last_result(self, thing: Thing, when: str) -> None:
        """Fail if the store contradicts the result of the latest attempt."""
        result = thing.results[-1]
        if thing.is_cleaned and self.rig.read(thing.name) is not None:
            rule = Rule.DONE if result.verdict is Verdict.DONE else Rule.ALREADY_GONE
            fail_handler(rule, f"{when}, the result was {describe(result)}, but {thing.name} still exists")
        if all(each.untouched for each in thing.results) and not self.is_intact(thing):
            fail_handler(Rule.UNTOUCHED, f"{when}, the result was {describe(result)}, but {thing.name} is gone")

    # -- Nodes ---------------------------------------------------------------------------------------------------------

    def create_node(self) -> Node:
        """Return a node whose handler has not been started."""
        node = Node(self.rig.create_handler(), self._stack.enter_context(BackgroundLoop()), self.rig.patience_s)
        self._stack.callback(node.stop)
        return node

    def start_node(self) -> Node:
        """Return a node whose handler is ready."""
        node = self.create_node()
        self.await_enabled(node)
        return node

    def await_enabled(self, node: Node) -> None:
        """Wait until the node's handler is ready, and reaches its stores."""
        until_s = time.monotonic() + self.rig.patience_s
        while problem := node.enable():
            if time.monotonic() > until_s:
                fail_handler(Rule.WORKS, f"`start`, `probe` or `identify_stores` keeps raising {problem}")
            time.sleep(RETRY_S)

    # -- Attempts ------------------------------------------------------------------------------------------------------

    def claim(self, node: Node, things: Sequence[Thing]) -> list[Claim]:
        """Observe the things, and claim their cleanups. One that cannot be observed gets a result, and no claim."""
        claims = []
        for thing, seen in zip(things, node.observe([each.parameters for each in things]), strict=True):
            if isinstance(seen, CleanupResult):
                thing.results.append(seen)
                continue
            thing.claims += 1
            claims.append(Claim(thing, seen, thing.first_identity, next(self._tokens), thing.claims))
            thing.first_identity = thing.first_identity or seen
        return claims

    def claim_all(self, node: Node, things: Sequence[Thing]) -> list[Claim]:
        """Claim the cleanups while the store works, and check what `observe` says about each thing."""
        until_s = time.monotonic() + self.rig.patience_s
        while len(claims := self.claim(node, things)) < len(things):
            claimed = [each.thing for each in claims]
            self._pause_or_give_up(until_s, next(each for each in things if each not in claimed))
        for claim in claims:
            exists = self.rig.read(claim.thing.name) is not None
            if claim.identity != NOT_OBSERVED and exists == (claim.identity == ABSENT):
                state = "exists" if exists else "does not exist"
                fail_handler(Rule.ABSENT, f"{claim.thing.name} {state}, but `observe` returned {claim.identity!r}")
        return claims

    def start_cleaning(
        self,
        node: Node,
        claims: Sequence[Claim],
        *,
        timeout_s: float,
        is_leading: bool = True,
        is_overdue: bool = False,
    ) -> Running[CleanupResult]:
        """Start the attempts. If `is_overdue`, their deadline has passed, but nothing has cancelled them yet."""
        until_s = time.monotonic() + (0 if is_overdue else timeout_s)
        calls = [
            CleanupCall(
                cluster_id=self._cluster_id,
                namespace=NAMESPACE,
                resource=claim.thing.name,
                generation=claim.thing.generation,
                parameters=claim.thing.parameters,
                target=node.derive_target(claim.thing.parameters),
                fencing_token=claim.token,
                idempotency_key=idempotency_key(self._cluster_id, NAMESPACE, claim.thing.name, claim.thing.generation),
                identity=claim.identity,
                attempt=claim.attempt,
                remaining_s=lambda: until_s - time.monotonic(),
                still_leading=lambda: is_leading,
                first_identity=claim.first_identity,
                founded_ms=self._founded_ms,
            )
            for claim in claims
        ]
        return node.start_cleaning(calls, timeout_s)

    def report(self, claims: Sequence[Claim], running: Running[CleanupResult]) -> None:
        """Wait for the attempts, and add each result to its thing."""
        for claim, result in zip(claims, running.finish(), strict=True):
            claim.thing.results.append(result)

    def clean(self, node: Node, claims: Sequence[Claim], *, is_leading: bool = True, is_overdue: bool = False) -> None:
        """Run one attempt under each claim."""
        if claims:
            timeout_s = self.rig.patience_s
            running = self.start_cleaning(
                node, claims, timeout_s=timeout_s, is_leading=is_leading, is_overdue=is_overdue
            )
            self.report(claims, running)

    def clean_until_gone(self, node: Node, things: Sequence[Thing], when: str) -> None:
        """Attempt the cleanups until each has succeeded, and check that the things are gone."""
        until_s = time.monotonic() + self.rig.patience_s
        left = [each for each in things if not each.is_cleaned]
        while left:
            self.await_enabled(node)
            self.clean(node, self.claim(node, left))
            if left := [each for each in left if not each.is_cleaned]:
                self._pause_or_give_up(until_s, left[0])
        for thing in things:
            self.check_last_result(thing, when)

    def _pause_or_give_up(self, until_s: float, thing: Thing) -> None:
        if time.monotonic() > until_s:
            last = describe(thing.results[-1])
            fail_handler(Rule.WORKS, f"after {self.rig.patience_s:g} s, attempts at {thing.name} still end as {last}")
        time.sleep(RETRY_S)

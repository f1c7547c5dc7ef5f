"""The records in which the executor asks a handler about a target before the claim, and gets the answer.

The executor sends an `ObserveCall`, and receives an `Observation`. But `Handler.observe`, which plug-ins implement,
takes only the parameters, and returns a string. This module translates between the two:

- A handler that implements only `observe` is given the parameters, and nothing else of the call. So is every plug-in.
- If a plug-in wraps or subclasses a built-in handler, the call's witness reaches that handler through a context
  variable. So a file that is still in use stays (I18). If the plug-in loses that context, locks are still checked.
  `asks_only_existence` travels in the same way.
- The string that a built-in handler's `observe` returns carries the whole observation. A plug-in that returns this
  string unchanged therefore loses nothing, such as the need for an embargo (I14).
"""

from abc import abstractmethod
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Self, override

import msgspec

from garbagetruck.cluster.handlers.interface import Handler, SizedIdentity
from garbagetruck.cluster.handlers.witnesses import Witness

_ONLY_LOCKS = Witness(quiet_ms=0)
_current_witness: ContextVar[Witness | None] = ContextVar("witness", default=_ONLY_LOCKS)
"""The witness of the call that `Handler.observe` is answering. asyncio copies it to the plug-in's loop and tasks."""
_asks_only_existence: ContextVar[bool] = ContextVar("asks_only_existence", default=False)


def _is_unknown() -> bool:
    return False


class ObserveCall(msgspec.Struct, frozen=True, kw_only=True):
    """A request to inspect one target before its claim."""

    parameters: Mapping[str, str]
    """The client's cleanup parameters."""
    witness: Witness | None
    """How to check that the target is unused (I18). None means that it is not checked, as after an operator's order."""
    is_final: bool = False
    """True if the target is being erased, so that the `CleanupCall` will be final too (I20)."""
    has_existed: Callable[[], bool] = _is_unknown
    """Returns True if the cluster knows that an erased target was there at some time. It may be slow."""
    asks_only_existence: bool = False
    """True if no cleanup follows, so that the handler does not ask its application whether the target must stay."""
    is_in_place: bool = False
    """True if the target lies in a place, so that the cleanup will get a `PlaceCall` that says so too (I19)."""


class Observation(msgspec.Struct, frozen=True):
    """What a handler has found at a target."""

    identity: str
    """A value that changes when the target is replaced, as `Handler.observe` describes it."""
    size_bytes: int | None = None
    """The size of the whole target, or None if it is unknown."""
    is_cached: bool = False
    """True if other hosts may still reach the target through NFS caches after the cleanup.

    A program that leased the same name right after the cleanup could write into the trashed file. So the claim for such
    a target starts an embargo, during which the name cannot be leased (design decision 67). The handler's `embargo`
    setting overrides the embargo's length.
    """
    is_fenced: bool = False
    """True if a late deletion can never remove a newer target this time, whatever `Handler.fences` says (I5)."""
    row_batches_max: tuple[int, ...] = ()
    """The most row batches of each batched step, in step order. Empty if the cleanup has no such step."""
    sighted: tuple[int, int] | None = None
    """The size and the version that a survey's listing gives this file or object (I19). None for anything else."""

    def to_text(self) -> str:
        """Return the observation as a result of `Handler.observe`. `observe_one` converts that back."""
        if self.is_cached or self.is_fenced or self.row_batches_max or self.sighted:
            return _ObservationAsText(self)
        return self.identity if self.size_bytes is None else SizedIdentity(self.identity, self.size_bytes)


class _ObservationAsText(str):  # noqa: SLOT000 - a subclass of `str` cannot have slots
    """An identity that carries its observation through code that expects a string.

    A worker's function may return it too. The client cannot import this module, so it reads the two properties.
    """

    observation: Observation

    def __new__(cls, observation: Observation) -> Self:
        instance = super().__new__(cls, observation.identity)
        instance.observation = observation
        return instance

    @property
    def size_bytes(self) -> int | None:
        return self.observation.size_bytes

    @property
    def is_cached(self) -> bool:
        return self.observation.is_cached


class InspectingHandler(Handler):
    """A built-in handler that implements `inspect_target` instead of `observe`."""

    @abstractmethod
    async def inspect_target(self, call: ObserveCall) -> Observation:
        """Inspect a target under the rules of `Handler.observe`."""

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        call = ObserveCall(
            parameters=parameters, witness=_current_witness.get(), asks_only_existence=_asks_only_existence.get()
        )
        observation = await self.inspect_target(call)
        return observation.to_text()


async def observe_one(handler: Handler, call: ObserveCall) -> object:
    """Let any handler inspect a target, and return the `Observation`.

    If a faulty handler returns no string, return that result as it is.
    """
    if isinstance(handler, InspectingHandler):
        return await handler.inspect_target(call)
    with _current_witness.set(call.witness), _asks_only_existence.set(call.asks_only_existence):
        result: object = await handler.observe(call.parameters)
    match result:
        case _ObservationAsText():
            return result.observation
        case SizedIdentity():
            return Observation(str(result), result.size_bytes)
        case str():
            return Observation(result)
        case _:
            return result

"""The interface of a cleanup handler, for built-in handlers and plug-ins.

A factory that the operator's configuration names makes the handler in each process (registry.py). Every node asks it
for canonical targets. Only the leader asks it to observe and to clean.

A handler may rely on this:

- `clean` is called under a committed claim: the resource has no lease and no hold, and nobody else cleans it. The
  target is always the one that the cluster committed.
- The idempotency key is the same for all attempts at one generation of a resource, and for nothing else.
- The fencing token of a claim is higher than any token issued before it in the same cluster, restores included.

A handler must do this, because the executor cannot:

- Call `call.may_proceed()` immediately before each effect, and start none if it returns False. This stops a leader that
  was paused for an hour.
- Pass token and identity to the remote system wherever it can check them. A local check can be overtaken.
- Report exactly: `already_gone` if nothing was there, `done` only if this attempt removed the target, `goes_on` if a
  part is left, `accepted` if the remote system was asked to remove it and has not done so yet.
- Raise `NotYet` only in `observe`. Nothing has been touched then, so the resource can still be leased. A deletion that
  `clean` has requested may take effect at any time, whatever the answer was.

Must not know: the replicated machine, Raft, gRPC.
"""

import enum
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, Self

from garbagetruck.base.printing import shortened
from garbagetruck.base.problems import ProblemError
from garbagetruck.base.roots import TemporaryRoot

ABSENT = ""
"""The identity of a target that is not there."""

NOT_OBSERVED = "not-observed"
"""The identity given by a handler that cannot look at its target without touching it."""

ERROR_CHARACTERS_MAX = 512
"""Longer errors are cut to this length."""


class InvalidParametersError(ProblemError, ValueError):
    """The client's parameters name no target. A refusal: nothing was done.

    `parameter` is the key at fault ("" when the set of keys is), `problem` says what is wrong, `remedy` what is right.
    All three are shown to the client, so they must not contain a secret.
    """

    def __init__(self, parameter: str, problem: str, remedy: str) -> None:
        super().__init__(problem, remedy, prefix=f"{parameter or 'parameters'}: ")
        self.parameter = parameter


class ObservationError(Exception):
    """The target could not be observed; it counts as a failed attempt, and `str()` is kept for the operator.

    `retryable` and `of_target` mean what they mean to `CleanupResult.failed`.
    """

    def __init__(self, error: str, *, retryable: bool = True, of_target: bool = False) -> None:
        super().__init__(error)
        self.retryable = retryable
        self.of_target = of_target


class NotYet(Exception):
    """Raised by `observe`: the target must not be cleaned now. This is not a failure.

    Nothing is claimed, no attempt is used up, and the resource can still be leased. It is observed again after
    `again_in_s` seconds (None: the default delay). `because` is stored and shown, so it must not contain a secret.
    """

    def __init__(self, because: str, *, again_in_s: float | None = None) -> None:
        super().__init__(because)
        self.again_in_s = again_in_s


class Keep(Exception):
    """Raised by `observe` or `clean`: the application has made the resource permanent. This is not a failure.

    None of the resource's cleanups runs, and the cluster remembers the keep. `clean` may raise it only if it has
    deleted nothing. `because` is stored and shown, so it must not contain a secret.
    """

    def __init__(self, because: str) -> None:
        super().__init__(because)


class WrongStore(Exception):
    """Raised by `observe` or `clean`: the store is missing, or is not the one that `identify_stores` named last.

    This is not a failure. It uses up no attempt, opens no breaker, and the node identifies the stores again at once.
    `clean` may raise it only if it has touched nothing. `str()` is shown, so it must not contain a secret.
    """


@dataclass(frozen=True, slots=True)
class Store:
    """One place in which a handler deletes, as its options describe it: a root, a bucket, a database.

    The cluster records it when the handler is first used. A node whose handler describes it otherwise cleans nothing
    with that handler until an operator accepts the change. So later versions must describe it in the same way.
    """

    name: str
    """Tells it from the handler's other stores, and stays when it moves. May be empty."""
    place: str
    """Where it is, such as a path or an address, in one spelling. It is stored and shown, so it has no secret."""
    prefix: str = ""
    """How all targets in it begin, without the last slash. Empty if it has no targets of its own."""
    options: str = ""
    """Whatever else decides what a recorded cleanup deletes there. Only a digest of it is stored."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Space:
    """How full one store is, as this node last measured it. The fields are those of `Space` in cluster.proto."""

    store: str
    """As in `Store.name`."""
    free_bytes: int
    total_bytes: int
    floor_bytes: int = 0
    """With less free space, the trash is purged early. 0: never."""
    trash_entries: int = 0
    trash_bytes: int | None = None
    """None until the trash has been measured."""
    purged_bytes: int = 0
    """What this process has freed by purging. Like the two below, it counts from the handler's start."""
    purged_early: int = 0
    """Things that it deleted before their time, for the floor: from the trash, or in place of moving them there."""
    purged_early_wall_ms: int = 0
    """When it last did so, in milliseconds since 1970."""
    purges_failed: int = 0
    purge_problem: str = ""
    """The first failure of the latest purge; empty if there was none."""
    free_inodes: int = 0
    total_inodes: int = 0
    """0: the file system has no such limit, or does not report one."""
    warning: str = ""
    """What makes cleanups there less safe than they should be, with the remedy."""


class SizedIdentity(str):  # noqa: SLOT000 - a subclass of `str` cannot have slots
    """What `observe` may return if it has also seen how large the whole target is.

    The size is committed with the claim. So it is still known if the report of the deletion is lost.
    """

    size_bytes: int

    def __new__(cls, identity: str, size_bytes: int) -> Self:
        made = super().__new__(cls, identity)
        made.size_bytes = size_bytes
        return made


class Verdict(enum.Enum):
    """How an attempt ended."""

    DONE = "done"
    """This attempt removed the target."""
    ALREADY_GONE = "already_gone"
    """Nothing was there."""
    GOES_ON = "goes_on"
    """A part is gone, and the next attempt goes on at once: no failure."""
    ACCEPTED = "accepted"
    """The remote system has accepted or deferred the request, and is asked again: no failure."""
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class CleanupResult:
    """What `clean` answers. Made by the class methods, one for each verdict."""

    verdict: Verdict
    error: str = ""
    """What went wrong or is still to be done, for people, at most `ERROR_CHARACTERS_MAX` characters."""
    retryable: bool = True
    """Whether another attempt can do better. If not, the cleanup becomes a dead letter at once."""
    again_in_s: float | None = None
    """The delay that the remote system asked for, in seconds; None if it asked for none."""
    of_target: bool = False
    """Whether a failure concerns only this target (locked, under legal hold, read-only). It opens no breaker."""
    put_off: bool = False
    """Whether the remote system only asked for a delay, and promised no deletion."""
    untouched: bool = False
    """Whether it is certain that this attempt has removed nothing, and cannot do so later."""
    trash_until_s: float | None = None
    """When the removed target is purged from the handler's trash, in seconds since 1970; None if it is in none."""
    removed_bytes: int | None = None
    """What this attempt alone has deleted, or moved into the trash. None: not known."""

    @classmethod
    def done(cls, *, removed_bytes: int | None = None, because: str = "") -> "CleanupResult":
        """This attempt removed the target. `because` says why it passed by the trash; the history shows that."""
        return cls(Verdict.DONE, because[:ERROR_CHARACTERS_MAX], removed_bytes=removed_bytes)

    @classmethod
    def trashed(cls, until_s: float, *, removed_bytes: int | None = None) -> "CleanupResult":
        """The target is in the handler's trash, by this attempt or an earlier one, until `until_s` seconds since 1970.

        The cluster only tells that time. The handler must purge the trash itself, and bypass it for `call.erase`.
        """
        return cls(Verdict.DONE, trash_until_s=until_s, removed_bytes=removed_bytes)

    @classmethod
    def already_gone(cls) -> "CleanupResult":
        """There was nothing left to remove: a success."""
        return cls(Verdict.ALREADY_GONE)

    @classmethod
    def goes_on(cls, left: str = "", *, removed_bytes: int | None = None) -> "CleanupResult":
        """A part is gone, and the next attempt follows at once. `left` describes what remains, for people.

        Use it only after progress: an attempt that removed nothing has failed.
        """
        return cls(Verdict.GOES_ON, left[:ERROR_CHARACTERS_MAX], removed_bytes=removed_bytes)

    @classmethod
    def accepted(
        cls, because: str, *, again_in_s: float | None = None, put_off: bool = False, untouched: bool = False
    ) -> "CleanupResult":
        """The target may be removed at any time from now on, and is not yet known to be gone.

        The resource stays blocked, and `clean` is called again with the same idempotency key, after `again_in_s`
        seconds if given. If nothing is there by then, it counts as deleted; after `put_off` (as for HTTP 429), as
        already gone. `untouched` is for a `put_off` before any deletion was requested.
        """
        return cls(
            Verdict.ACCEPTED,
            because[:ERROR_CHARACTERS_MAX],
            again_in_s=again_in_s,
            put_off=put_off,
            untouched=untouched,
        )

    @classmethod
    def failed(
        cls,
        error: str,
        *,
        retryable: bool = True,
        again_in_s: float | None = None,
        of_target: bool = False,
        untouched: bool = False,
        removed_bytes: int | None = None,
    ) -> "CleanupResult":
        """The target is still there, or nobody knows. `error` must not contain a secret: it is stored and shown.

        With `untouched` the resource can be leased again, unless an earlier attempt may have removed something. Set it
        only if that is certain, as after a rollback or a refused connection, and never after a timeout.
        """
        error = shortened(error, ERROR_CHARACTERS_MAX)
        return cls(
            Verdict.FAILED, error, retryable, again_in_s, of_target, untouched=untouched, removed_bytes=removed_bytes
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class CleanupCall:
    """One attempt at one cleanup, under a committed claim. Its callables may be called from any thread."""

    cluster_id: str
    """Tokens of different clusters cannot be compared."""
    namespace: str
    resource: str
    generation: int
    """Distinguishes resources that had the same name at different times."""
    parameters: Mapping[str, str]
    """As the client gave them; `canonical_target` accepted them on the node that took the acquire."""
    target: str
    """What `canonical_target(parameters)` gives, here and where it was committed."""
    fencing_token: int
    """The claim's token. Anything with a higher token was made later, and must survive this call."""
    idempotency_key: str
    """32 hexadecimal characters: the same for every attempt at this generation, and unique across clusters."""
    identity: str
    """What `observe` answered before the claim was proposed, as committed with it. `ABSENT`: nothing was there."""
    attempt: int
    """Counts from 1."""
    remaining_s: Callable[[], float]
    """Seconds until the attempt must have stopped; zero or less when it should have stopped already."""
    still_leading: Callable[[], bool]
    """Whether this node leads and the attempt has not been cancelled."""
    first_identity: str = ABSENT
    """The first identity that an earlier attempt at this cleanup found, on any node. `ABSENT`: none found anything."""
    overdue_s: float = 0.0
    """At least this long before the call, the last lease and the grace that clients asked for had ended."""
    erase: bool = False
    """Whether an operator ran `cleanup now`. A handler with a trash then deletes for good."""
    within_kept: str = ""
    """The nearest kept target that contains this one, if any. It must stay, even if this cleanup leaves it empty.

    While the keeps of an earlier cluster with the same id are lost, it is the folder that contains the target.
    """
    founded_ms: int = 0
    """When the cluster was founded, since 1970; 0: not known. A new founding with the same id has low tokens."""

    def may_proceed(self) -> bool:
        """Whether an effect may still be started. Ask immediately before each one."""
        return self.remaining_s() > 0 and self.still_leading()


class Handler(ABC):
    """Cleans up one kind of thing. All methods run on an event loop, and must not block it.

    A plug-in's coroutines run on a loop of its own; everything else runs on the node's main loop. Constructors do
    nothing; `start` opens what is needed.
    """

    scheme: ClassVar[str]
    """How canonical targets of this handler begin, before the colon: 1 to 32 of `a-z`, `0-9`, `+`, `-`, `.`.

    Handlers that can reach the same things must share a scheme, and give the same thing the same target.
    """

    @abstractmethod
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        """Name what these parameters would touch: `scheme:/segment/segment`, the same on every node.

        Called for every acquire that has a cleanup, so it must be fast and perform no I/O. Parameters that touch the
        same thing must give the same target. If one thing contains another, its target must be a prefix of the other's,
        in whole segments. The cluster lets no two resources own equal or overlapping targets.

        Raises `InvalidParametersError`.
        """

    def fences(self, parameters: Mapping[str, str]) -> bool:
        """Whether a late call, however late, spares a target that was re-created meanwhile.

        Called on the leader before each claim, so it must be fast and perform no I/O. If it returns False, the cluster
        blocks name and target while such a call may still arrive: see `embargo` in docs/operations/handlers.md.
        """
        del parameters
        return True

    def may_keep(self, parameters: Mapping[str, str]) -> bool:
        """Whether `observe` or `clean` may raise `Keep` for these parameters. Must be fast and perform no I/O.

        Such a cleanup must be the first of its resource, and `observe` is asked even if its own target is kept.
        """
        del parameters
        return False

    async def observe(self, parameters: Mapping[str, str]) -> str:
        """Return the target's current identity: text that changes when the thing is replaced.

        It is `ABSENT` if nothing is there, and at most 512 printable characters. It is committed with the claim and
        passed to `clean`, which compares it. By default nothing is observed, and only the token can fence.

        Raises `ObservationError`, `NotYet` if the target must be left alone for now, or `Keep`.
        """
        del parameters
        return NOT_OBSERVED

    @abstractmethod
    async def clean(self, call: CleanupCall) -> CleanupResult:
        """Remove the target. Cancelled at its deadline and when leadership is lost; may be repeated at any time.

        It may raise `Keep`. Anything else that it raises counts as a failed attempt that may be retried.
        """

    def check(self) -> Sequence[str]:
        """Return the problems of the handler's environment for `config check`, each a sentence with a remedy.

        It may block to read files, resolve names, or connect for a few seconds. It leaves nothing changed,
        requests no cleanup, and needs no `start`. Settings were checked when the handler was made.
        """
        return ()

    def watched_files(self) -> Sequence[str]:
        """Name the files that `start` reads, such as keys and certificates. Performs no I/O.

        When one changes, a new handler is made and started, and this one is stopped after its last call. The same
        happens when the file of a secret among the options changes.
        """
        return ()

    def list_stores(self) -> Sequence[Store]:
        """Describe where the handler deletes. Called for every acquire, so it must be fast and perform no I/O.

        Credentials, timeouts and limits are no part of that. If it returns nothing, all options but the secrets count.
        """
        return ()

    def list_temporary_roots(self) -> Sequence[TemporaryRoot]:
        """Describe where `temp_file` and `use` work with this handler. Must be fast and perform no I/O."""
        return ()

    def list_space(self) -> Sequence[Space]:
        """Tell how full the stores were when they were last measured. Must be fast and perform no I/O."""
        return ()

    async def identify_stores(self) -> Mapping[str, str]:
        """Reach the stores, and return the id that each has given itself, by `Store.name`. Omit those that have none.

        Every node calls it after `probe`, and then every few seconds. If it raises or hangs, the handler is disabled on
        this node with the error as the reason. Until its next return, act only in the stores with these ids, and
        otherwise raise `WrongStore`.
        """
        return {}

    async def start(self) -> None:  # noqa: B027 - most handlers have nothing to open
        """Open what the handler needs, without waiting for the network. Targets are derived only after it succeeds.

        If it raises, the handler is disabled on this node with the error as the reason, and is started again later.
        """

    async def probe(self) -> None:  # noqa: B027 - likewise
        """Connect to the remote system, and raise if it cannot be used safely. Changes nothing.

        Called after `start`, and again until it succeeds. Meanwhile the handler is disabled: clients may name it, and
        its cleanups wait. `str()` of the error is shown as the reason, so it must not contain a secret.
        """

    async def stop(self) -> None:  # noqa: B027 - likewise
        """Close it again. No call is running, and none follows."""

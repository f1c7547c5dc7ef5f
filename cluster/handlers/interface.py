"""The interface of a cleanup handler, for built-in handlers and plug-ins.

Each process creates the handler by calling the factory that the operator's configuration names (see registry.py).
Every node calls `canonical_target`. Only the leader calls `observe` and `clean` to run a cleanup. A node may also call
`observe` to tell a client whether a temporary file or object exists.

The cluster guarantees the following to a handler:

- `clean` is called under a committed claim: the resource has no lease and no hold, and nobody else cleans it. The
  target is always the one that the cluster committed.
- The idempotency key is the same for all attempts at one cleanup step of one generation of a resource. Other steps,
  generations and resources have other keys.
- The fencing token of a claim is higher than any token issued before it in the same cluster, even across restores.

A handler must do the following itself, because the executor cannot:

- Call `call.may_proceed()` immediately before each side effect, and stop if it returns False. This check stops a
  former leader whose process was paused for a long time.
- Pass the fencing token and the target's identity to the remote system if that system can check them. After a check
  that is only local, the target can still change before the request arrives.
- Report exactly what happened: `already_gone` if nothing was there, `done` only if this attempt removed the target,
  `goes_on` if a part is left, `accepted` if the remote system was asked to remove it and has not done so yet.
- Raise `NotYet` only in `observe`. Nothing has been deleted at that point, so the resource can still be leased. Once
  `clean` has requested a deletion, the deletion may take effect at any time, whatever the response was.

This module does not depend on the replicated state machine, Raft or gRPC.
"""

import enum
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, Self

from garbagetruck.base.printing import truncate_message
from garbagetruck.base.problems import ProblemError
from garbagetruck.base.roots import TemporaryRoot

ABSENT = ""
"""What `observe` returns for a target that does not exist."""

NOT_OBSERVED = "not-observed"
"""What `observe` returns if the handler has no read-only way to inspect its target."""

ERROR_CHARACTERS_MAX = 512
"""The maximum length of `CleanupResult.error`. Longer texts are truncated."""


class InvalidParametersError(ProblemError, ValueError):
    """Raised when a client's cleanup parameters do not name a valid target. The request is refused, with no effect.

    All arguments are shown to the client, so they must not contain a secret.

    Args:
        parameter: The name of the invalid parameter, or "" if the combination of parameters is invalid.
        problem: What is wrong with the parameter.
        remedy: How to correct it.
    """

    def __init__(self, parameter: str, problem: str, remedy: str) -> None:
        super().__init__(problem, remedy, prefix=f"{parameter or 'parameters'}: ")
        self.parameter = parameter


class ObservationError(Exception):
    """Raised by `observe` when the target cannot be inspected. This counts as a failed attempt.

    Args:
        error: What went wrong. It is stored and shown to the operator.
        retryable: Whether another attempt may succeed. If False, the cleanup becomes a dead letter immediately.
        of_target: True if the failure affects only this target, so it must not open the handler's breaker.
    """

    def __init__(self, error: str, *, retryable: bool = True, of_target: bool = False) -> None:
        super().__init__(error)
        self.retryable = retryable
        self.of_target = of_target


class NotYet(Exception):
    """Raised by `observe` to postpone a cleanup. This is not a failure.

    Nothing is claimed, no attempt is counted, and the resource can still be leased.

    Args:
        because: Why the target must not be cleaned now. It is stored and shown, so it must not contain a secret.
        again_in_s: The delay in seconds until the target is observed again. None means the default delay.
    """

    def __init__(self, because: str, *, again_in_s: float | None = None) -> None:
        super().__init__(because)
        self.again_in_s = again_in_s


class Keep(Exception):
    """Raised by `observe` or `clean` when the application has made the resource permanent. This is not a failure.

    None of the resource's cleanups runs, and the cluster records that the resource is kept. `clean` may raise this only
    if it has deleted nothing.

    Args:
        because: Why the resource is kept. It is stored and shown, so it must not contain a secret.
    """

    def __init__(self, because: str) -> None:
        super().__init__(because)


class WrongStore(Exception):
    """Raised by `observe` or `clean` when the store is missing, or its id is not what `identify_stores` last returned.

    This is not a failure: no attempt is counted, no breaker opens, and the node calls `identify_stores` again
    immediately. `clean` may raise this only if it has changed nothing. The message is shown to operators, so it must
    not contain a secret.
    """


@dataclass(frozen=True, slots=True)
class Store:
    """A location in which a handler is configured to delete things, such as a root folder, a bucket or a database.

    The cluster records this description when the handler is first used. If a node's handler later describes the store
    differently, that node cleans nothing with the handler until an operator accepts the change. New versions of a
    handler must therefore keep the description unchanged.
    """

    name: str
    """The store's name, which is unique within its handler and stays the same if the store moves. May be empty."""
    place: str
    """The store's location in canonical form, such as a path or an address.

    It is stored and shown, so it must not contain a secret.
    """
    prefix: str = ""
    """The common prefix of all targets in the store, without a trailing slash. Empty if the store has no targets."""
    options: str = ""
    """Any other options that affect what a recorded cleanup deletes in the store. Only their digest is stored."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Space:
    """The disk usage of one store, as this node last measured it. The fields match `Space` in cluster.proto."""

    store: str
    """The `Store.name` of the measured store."""
    free_bytes: int
    total_bytes: int
    floor_bytes: int = 0
    """The minimum free space, below which the trash is purged early. 0 means that it is never purged early."""
    trash_entries: int = 0
    trash_bytes: int | None = None
    """The total size of the trash, or None until the trash has been measured."""
    purged_bytes: int = 0
    """The number of bytes that this process has freed by purging the trash since the handler started."""
    purged_early: int = 0
    """The number of items that were permanently deleted early, to free space, since the handler started.

    This counts both items that were purged from the trash and items that bypassed the trash.
    """
    purged_early_wall_ms: int = 0
    """When an item was last permanently deleted early to free space, in milliseconds since 1970."""
    purges_failed: int = 0
    """The number of failed purges since the handler started."""
    purge_problem: str = ""
    """The first error of the latest purge of the trash, or a problem with the minimum free space, or ""."""
    free_inodes: int = 0
    total_inodes: int = 0
    """The file system's inode limit, or 0 if it has none or does not report one."""
    warning: str = ""
    """A warning, with its remedy, if something makes cleanups in this store less safe than they should be."""


class SizedIdentity(str):  # noqa: SLOT000 - a subclass of `str` cannot have slots
    """An identity string that also carries the target's total size. `observe` may return one if it knows the size.

    The size is committed with the claim, so the cluster knows it even if the report of the deletion is lost.

    Args:
        identity: The target's identity, as described in `Handler.observe`.
        size_bytes: The size of the whole target.
    """

    size_bytes: int

    def __new__(cls, identity: str, size_bytes: int) -> Self:
        instance = super().__new__(cls, identity)
        instance.size_bytes = size_bytes
        return instance


class Verdict(enum.Enum):
    """How an attempt ended."""

    DONE = "done"
    """This attempt removed the target."""
    ALREADY_GONE = "already_gone"
    """The target did not exist."""
    GOES_ON = "goes_on"
    """This attempt removed a part of the target, and the next attempt starts immediately. This is not a failure."""
    ACCEPTED = "accepted"
    """The remote system has accepted or deferred the request, which will be sent again. This is not a failure."""
    FAILED = "failed"
    """The attempt failed, so the target may still exist."""


@dataclass(frozen=True, slots=True)
class CleanupResult:
    """The return value of `Handler.clean`. Create it with one of the class methods."""

    verdict: Verdict
    error: str = ""
    """A human-readable description of the failure, the remaining work, or a note on a success for the history.

    It has up to `ERROR_CHARACTERS_MAX` characters.
    """
    retryable: bool = True
    """Whether another attempt may succeed. If False, the cleanup becomes a dead letter immediately."""
    again_in_s: float | None = None
    """The retry delay in seconds that the remote system requested, or None if it requested none."""
    of_target: bool = False
    """True if the failure affects only this target, for example because it is locked, read-only or under legal hold.

    Such a failure does not open the handler's breaker.
    """
    put_off: bool = False
    """True if the remote system only asked to retry later, and did not promise to delete the target."""
    untouched: bool = False
    """True if it is certain that this attempt has removed nothing, and cannot remove anything later."""
    trash_until_s: float | None = None
    """When the target will be purged from the handler's trash, in seconds since 1970. None if it is not in a trash."""
    removed_bytes: int | None = None
    """The number of bytes that this attempt deleted or moved to the trash, or None if unknown."""

    @classmethod
    def done(cls, *, removed_bytes: int | None = None, because: str = "") -> CleanupResult:
        """Report that this attempt removed the target.

        Args:
            removed_bytes: The number of bytes that this attempt deleted, if known.
            because: Why the target bypassed the trash, if it did. The history shows this text.
        """
        return cls(Verdict.DONE, because[:ERROR_CHARACTERS_MAX], removed_bytes=removed_bytes)

    @classmethod
    def trashed(cls, until_s: float, *, removed_bytes: int | None = None) -> CleanupResult:
        """Report that this attempt, or an earlier one, moved the target to the handler's trash.

        The cluster only displays the purge time. The handler must purge the trash itself, and must bypass the trash if
        `call.erase` is set.

        Args:
            until_s: When the target will be purged, in seconds since 1970.
            removed_bytes: The number of bytes that were moved to the trash, if known.
        """
        return cls(Verdict.DONE, trash_until_s=until_s, removed_bytes=removed_bytes)

    @classmethod
    def already_gone(cls) -> CleanupResult:
        """Report that the target did not exist. This counts as a success."""
        return cls(Verdict.ALREADY_GONE)

    @classmethod
    def goes_on(cls, left: str = "", *, removed_bytes: int | None = None) -> CleanupResult:
        """Report that this attempt removed a part of the target. The next attempt starts immediately.

        Use this only after making progress. If the attempt removed nothing, use `failed`.

        Args:
            left: A human-readable description of what remains.
            removed_bytes: The number of bytes that this attempt deleted, if known.
        """
        return cls(Verdict.GOES_ON, left[:ERROR_CHARACTERS_MAX], removed_bytes=removed_bytes)

    @classmethod
    def accepted(
        cls, because: str, *, again_in_s: float | None = None, put_off: bool = False, untouched: bool = False
    ) -> CleanupResult:
        """Report that the remote system has accepted or deferred the request, and may remove the target at any time.

        The resource stays blocked, and `clean` is called again with the same idempotency key. If the target is gone by
        then, it counts as deleted, or as already gone if `put_off` was set.

        Args:
            because: A human-readable description of the remote system's response.
            again_in_s: The delay in seconds until `clean` is called again. None means the default delay.
            put_off: True if the remote system only asked to retry later, as with HTTP 429.
            untouched: True if, with `put_off`, no deletion has been requested yet.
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
    ) -> CleanupResult:
        """Report that the attempt failed: the target still exists, or its state is unknown.

        Args:
            error: What went wrong. It is stored and shown, so it must not contain a secret.
            retryable: Whether another attempt may succeed. If False, the cleanup becomes a dead letter immediately.
            again_in_s: The retry delay in seconds that the remote system requested, if any.
            of_target: True if the failure affects only this target, so it must not open the handler's breaker.
            untouched: True if it is certain that nothing was removed, as after a rollback or a refused connection.
                Never set it after a timeout. It lets the resource be leased again, unless an earlier attempt may
                have removed something.
            removed_bytes: The number of bytes that this attempt deleted before it failed, if known.
        """
        error = truncate_message(error, ERROR_CHARACTERS_MAX)
        return cls(
            Verdict.FAILED, error, retryable, again_in_s, of_target, untouched=untouched, removed_bytes=removed_bytes
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class CleanupCall:
    """The input of `Handler.clean`: one attempt at one cleanup, under a committed claim.

    Its callables may be called from any thread.
    """

    cluster_id: str
    """The id of the cluster that issued the claim. Fencing tokens of different clusters cannot be compared."""
    namespace: str
    resource: str
    generation: int
    """The resource's generation, which distinguishes resources that had the same name at different times."""
    parameters: Mapping[str, str]
    """The client's cleanup parameters. `canonical_target` has validated them on the node that received the acquire."""
    target: str
    """The committed canonical target, which equals `canonical_target(parameters)` on this node."""
    fencing_token: int
    """The claim's fencing token. Anything with a higher token was created later, and must not be deleted."""
    idempotency_key: str
    """A key of 32 hexadecimal characters that is the same for all attempts at this cleanup step.

    It differs between steps, generations, resources and cluster ids.
    """
    identity: str
    """A value that changes when the target is replaced, as `observe` returned it before the claim was committed.

    It is `ABSENT` if the target did not exist.
    """
    attempt: int
    """The number of this attempt, starting at 1."""
    remaining_s: Callable[[], float]
    """Returns the seconds until the attempt's deadline. The result is zero or negative once the deadline has passed."""
    still_leading: Callable[[], bool]
    """Returns True while this node is the leader, the call has not ended, and the handler's stores are unchanged."""
    first_identity: str = ABSENT
    """The first result of `observe` that showed an existing target, in any earlier attempt at this cleanup.

    It is `ABSENT` if no earlier attempt found the target.
    """
    overdue_s: float = 0.0
    """A lower bound for how many seconds the cleanup has been due.

    The time counts from the end of the grace that clients requested, which follows the end of the last lease.
    """
    erase: bool = False
    """True if a handler that has a trash must delete the target permanently.

    That is so after `cleanup now` or `erase`, and once `keep_as` has saved a copy of the resource's file.
    """
    within_kept: str = ""
    """The nearest enclosing target, such as a parent folder, that has been made permanent (kept), or "" if none has.

    That enclosing target must not be deleted, even if this cleanup leaves it empty. There is one special case: an
    earlier cluster with the same id may have kept things, and its records of them are lost. In that case this field
    names the target's parent folder.
    """
    founded_ms: int = 0
    """When the cluster was founded, in milliseconds since 1970, or 0 if unknown.

    This matters for fencing, because a cluster that is founded again with the same id starts again with low fencing
    tokens.
    """
    is_final: bool = False
    """True after `erase`. The handler may then report success only if it has no copy of the target left.

    That includes earlier copies in its trash, and old versions, even if the target itself is `ABSENT`.
    """
    only_if_empty: bool = False
    """True if the target is a folder that may be removed only while it has no file. Only `file` handlers get this."""

    def may_proceed(self) -> bool:
        """Return True if the attempt may still change the store. Call this immediately before each side effect."""
        return self.remaining_s() > 0 and self.still_leading()


class Handler(ABC):
    """The base class of a handler, which deletes one kind of thing, such as files or database rows.

    All methods except `check` run on an event loop, and must not block it. A plug-in's coroutines run on a separate
    loop, and its other methods on the node's main loop. The constructor must have no side effects: open connections and
    files in `start`.
    """

    scheme: ClassVar[str]
    """The part of this handler's canonical targets before the colon: 1 to 32 of `a-z`, `0-9`, `+`, `-` and `.`.

    Handlers that can reach the same things must share a scheme, and must give the same thing the same target.
    """

    @abstractmethod
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        """Return the canonical name of the thing that these parameters would delete.

        This is called for every acquire that has a cleanup, so it must be fast and perform no I/O.

        Parameters that refer to the same thing must give the same target, on every node. If one thing contains another,
        its target must be a prefix of the other's, in whole segments. The cluster does not let two resources own equal
        or overlapping targets.

        Args:
            parameters: The cleanup parameters that the client sent.

        Returns:
            A target of the form `scheme:/segment/segment`.

        Raises:
            InvalidParametersError: The parameters do not name a valid target.
        """

    def fences(self, parameters: Mapping[str, str]) -> bool:
        """Return True if a delayed `clean` call can never delete a target that was re-created in the meantime.

        The leader calls this before a claim, so it must be fast and perform no I/O. If it returns False, the cluster
        blocks the resource's name and target for as long as a delayed call may still arrive. The handler's `embargo`
        setting overrides this method (see docs/operations/handlers.md).

        By default, only a handler that implements `observe` fences, because its `clean` gets an identity to compare.

        Args:
            parameters: The cleanup parameters that the client sent.
        """
        del parameters
        return type(self).observe is not Handler.observe

    def may_keep(self, parameters: Mapping[str, str]) -> bool:
        """Return True if `observe` or `clean` may raise `Keep`, to make the resource permanent, for these parameters.

        This must be fast and perform no I/O. If it returns True, the cleanup must be its resource's first step.
        `observe` is then called for that step even if the step's target has already been made permanent.

        Args:
            parameters: The cleanup parameters that the client sent.
        """
        del parameters
        return False

    async def observe(self, parameters: Mapping[str, str]) -> str:
        """Return the target's current identity: a string that changes whenever the target is replaced.

        The identity is committed with the claim and passed to `clean`, which compares it with the target before
        deleting. The default implementation returns `NOT_OBSERVED`, so only the fencing token protects a newer target.

        Args:
            parameters: The cleanup parameters that the client sent.

        Returns:
            At most 512 printable characters, or `ABSENT` if the target does not exist.

        Raises:
            ObservationError: The target cannot be inspected.
            NotYet: The cleanup must be postponed.
            Keep: The application has made the resource permanent.
            WrongStore: The store is missing or has been replaced.
        """
        del parameters
        return NOT_OBSERVED

    @abstractmethod
    async def clean(self, call: CleanupCall) -> CleanupResult:
        """Delete the target, and report the outcome.

        The call is cancelled at its deadline, and when this node loses leadership. It may be repeated at any time, so
        it must be idempotent. Any exception that is not listed below counts as a retryable failure.

        Args:
            call: The target, fencing token, deadline and other details of this attempt.

        Raises:
            Keep: The application has made the resource permanent, and nothing was deleted.
            WrongStore: The store is missing or has been replaced, and nothing was changed.
        """

    def check(self) -> Sequence[str]:
        """Check the handler's environment for `config check`, and return one sentence, with a remedy, per problem.

        This method may block for a few seconds to read files, resolve names or connect. It must leave nothing changed,
        must request no cleanup, and must work without `start`. The settings were already validated when the handler was
        created.
        """
        return ()

    def watched_files(self) -> Sequence[str]:
        """Return the paths of the files that `start` reads, such as keys and certificates. Must perform no I/O.

        When one of the files changes, the node creates and starts a new handler, and stops the old one after its last
        call. The node also replaces the handler if a secret option was read from a file, and that file changes.
        """
        return ()

    def list_stores(self) -> Sequence[Store]:
        """Return the stores in which this handler deletes things.

        This method is called for every acquire, so it must be fast and perform no I/O. Leave credentials, timeouts and
        limits out of the returned `Store` objects. If the result is empty, all of the handler's non-secret options
        together are taken to describe its store.
        """
        return ()

    def list_temporary_roots(self) -> Sequence[TemporaryRoot]:
        """Return the roots in which `temp_file` and `use` work with this handler. Must be fast and perform no I/O."""
        return ()

    def list_space(self) -> Sequence[Space]:
        """Return the most recently measured disk usage of each store. Must be fast and perform no I/O."""
        return ()

    async def identify_stores(self) -> Mapping[str, str]:
        """Read the unique id of each store from the store itself.

        Every node calls this after `probe`, and then every few seconds. If it raises or hangs, the handler is disabled
        on this node, with the error as the reason. Until the next call returns, `observe` and `clean` must act only in
        the stores that have these ids, and must otherwise raise `WrongStore`.

        Returns:
            The ids by `Store.name`. Omit stores that have no id.
        """
        return {}

    async def start(self) -> None:  # noqa: B027 - most handlers have nothing to open
        """Open the files and clients that the handler needs, without waiting for the network.

        A plug-in's `canonical_target` is called only after this has succeeded. If it raises, the handler is disabled on
        this node, with the error as the reason, and is started again later.
        """

    async def probe(self) -> None:  # noqa: B027 - overriding it is optional
        """Connect to the remote system, and raise an exception if it cannot be used safely. Must change nothing.

        This is called after `start`, and retried until it succeeds. Until then the handler is disabled: clients may
        name it in cleanups, but those cleanups wait. The exception's message is shown as the reason, so it must not
        contain a secret.
        """

    async def stop(self) -> None:  # noqa: B027 - most handlers have nothing to close
        """Close whatever `start` opened. No other call is running at this point, and none follows."""

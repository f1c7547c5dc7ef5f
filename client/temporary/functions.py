"""The four functions that give a block, with what a program has to know of them."""

from abc import ABC, abstractmethod
from collections.abc import Mapping

from garbagetruck.client.connection.tracebacks import ShortTracebacks
from garbagetruck.client.records import NOTHING, Duration
from garbagetruck.client.temporary.blocks import Existing, New, Temporary, Terms
from garbagetruck.client.temporary.leasing import Leasing
from garbagetruck.client.temporary.places import Location

TTL_S_DEFAULT = 10.0


class TemporaryCalls(ShortTracebacks, ABC):
    """The calls that the module `garbagetruck` and every truck offer. Each result serves `with` and `async with`."""

    def temp_dir(
        self,
        dir: Location | None = None,  # noqa: A002 - as in `tempfile`
        *,
        prefix: str | None = "",
        suffix: str | None = "",
        mode: int | None = None,
        grace: Duration | None = None,
        ttl: Duration = TTL_S_DEFAULT,
        labels: Mapping[str, str] = NOTHING,
        fallback: bool = False,
    ) -> Temporary:
        """A new folder, which is deleted after the block, also if this process is killed. In a bucket, a new prefix.

        `dir`: a folder in a root of the nodes or of a worker, or `s3://bucket/prefix/`. By default GARBAGETRUCK_DIR, or
        else the default root. `mode`: by default only this user has access. `grace`: how long it stays after its last
        use. `ttl`: how long this process may be silent before it counts as dead.

        `fallback`: if the cluster does not answer within a second, use the system's temporary folder instead.
        Such a block is private scratch. It refuses `keep`, `hand_over` and a bucket, and its `keep_as` only takes a
        file into a root.

        Entering raises `InvalidArgument` or `TargetOverlaps` for a `dir` in which it could not be cleaned, before
        anything is written. Leaving raises `LeaseLost` if it may have been deleted meanwhile.
        """
        return New(
            self._borrow,
            Terms(grace, ttl, labels),
            dir,
            prefix=prefix,
            suffix=suffix,
            mode=mode,
            is_folder=True,
            fallback=fallback,
        )

    def temp_file(
        self,
        dir: Location | None = None,  # noqa: A002 - as in `tempfile`
        *,
        prefix: str | None = "",
        suffix: str | None = "",
        mode: int | None = None,
        grace: Duration | None = None,
        ttl: Duration = TTL_S_DEFAULT,
        labels: Mapping[str, str] = NOTHING,
        fallback: bool = False,
    ) -> Temporary:
        """As `temp_dir`, for a new, empty file. In a bucket it is a new key, and you write the object."""
        terms = Terms(grace, ttl, labels)
        return New(
            self._borrow, terms, dir, prefix=prefix, suffix=suffix, mode=mode, is_folder=False, fallback=fallback
        )

    def use(
        self,
        path: Location | Temporary,
        *,
        grace: Duration | None = None,
        ttl: Duration = TTL_S_DEFAULT,
        labels: Mapping[str, str] = NOTHING,
    ) -> Temporary:
        """Protect an existing path or `s3://` URL during the block, whoever made it or the folder above it.

        A kept or untracked thing needs no lease, and gets none. Entering raises `Gone` if the thing is gone or being
        cleaned, and `TargetInUse` if another namespace owns it. Given a ticket, it leaves that open.
        """
        return Existing(self._borrow, Terms(grace, ttl, labels), path, takes_over=False)

    def take_over(
        self,
        ticket: str | bytes,
        *,
        grace: Duration | None = None,
        ttl: Duration = TTL_S_DEFAULT,
        labels: Mapping[str, str] = NOTHING,
    ) -> Temporary:
        """As `use`, for the thing of a ticket. A block that completes ends the ticket; one that raises does not.

        Entering raises `Gone` if the thing went, as it may have if the ticket is delivered twice.
        """
        return Existing(self._borrow, Terms(grace, ttl, labels), ticket, takes_over=True)

    @abstractmethod
    def _borrow(self, block: Temporary) -> Leasing:
        """The client for a block that begins."""

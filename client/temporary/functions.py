"""The public functions `temp_dir`, `temp_file` and `use`, as methods that every client inherits."""

from abc import ABC, abstractmethod
from collections.abc import Mapping

from garbagetruck.client.connection.tracebacks import ShortTracebacks
from garbagetruck.client.records.leases import NOTHING, Duration
from garbagetruck.client.temporary.blocks import Existing, New, Temporary
from garbagetruck.client.temporary.leasing import Leasing
from garbagetruck.client.temporary.places import Location
from garbagetruck.client.temporary.state import BlockState, Terms

TTL_S_DEFAULT = 10.0


class TemporaryCalls(ShortTracebacks, ABC):
    """The base class that gives a client the methods `temp_dir`, `temp_file` and `use`.

    `shared.py` repeats their signatures and docstrings for editors. A test checks that the copies are equal.
    """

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
        """Create a temporary folder, which the cluster deletes after the block, even if this process is killed.

        Use the result in `with` or `async with`. In a bucket, you get a new key prefix instead of a folder.

        Args:
            dir: Where to create the folder: a folder in a root (a place that the cluster cleans), or
                `s3://bucket/prefix/` or `az://container/prefix/`. The default is GARBAGETRUCK_DIR, or else the
                cluster's default root.
            prefix: The text before the random part of the name.
            suffix: The text after the random part of the name.
            mode: The folder's permissions, such as 0o750, regardless of the umask. By default only you have access.
            grace: How long the folder stays after its last use, in seconds or as a string such as "1h". The namespace
                sets the default and the minimum.
            ttl: How long the lease lasts after this process is killed. If the process is only suspended or cut off, the
                cluster waits longer, by default for an extra hour. The lease is renewed while the block runs.
            labels: Key-value labels for the lease. The default is a label that names this program.
            fallback: Whether the folder is private scratch. Such a block makes no call, deletes the folder at once, and
                uses the system's temporary folder during an outage. It refuses `keep`, `hand_over` and buckets. Its
                `keep_as` accepts only a file, and a path in a root.

        Returns:
            A context manager that creates the folder on entering, and has its `path`.

        Raises:
            InvalidArgument: An argument is not valid, or the cluster could not delete a folder in `dir`.
            TargetOverlaps: On entering, if `dir` is inside another temporary folder.
            Unavailable: On entering, if the cluster cannot be reached.
            LeaseLost: On leaving, if the folder may have been deleted during the block.

        Example:
            with garbagetruck.temp_dir() as work:
                (work.path / "notes.txt").write_text("in use")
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
        """Create an empty temporary file, which the cluster deletes after the block, even if this process is killed.

        Use the result in `with` or `async with`. To save the file, call `keep`, `keep_as` or `hand_over` in the block.
        In a bucket, you get a new key instead of a file, and write the object yourself.

        Args:
            dir: Where to create the file: a folder in a root (a place that the cluster cleans), or
                `s3://bucket/prefix/` or `az://container/prefix/`. The default is GARBAGETRUCK_DIR, or else the
                cluster's default root.
            prefix: The text before the random part of the name.
            suffix: The text after the random part of the name, such as ".jpg".
            mode: The file's permissions, such as 0o640, regardless of the umask. By default only you have access.
            grace: How long the file stays after its last use, in seconds or as a string such as "1h". The namespace
                sets the default and the minimum.
            ttl: How long the lease lasts after this process is killed. If the process is only suspended or cut off, the
                cluster waits longer, by default for an extra hour. The lease is renewed while the block runs.
            labels: Key-value labels for the lease. The default is a label that names this program.
            fallback: Whether the file is private scratch. Such a block makes no call, deletes the file at once, and
                uses the system's temporary folder during an outage. It refuses `keep`, `hand_over` and buckets. Its
                `keep_as` accepts only a path in a root.

        Returns:
            A context manager that creates the file on entering, and has its `path`. It is not an open file.

        Raises:
            InvalidArgument: An argument is not valid, or the cluster could not delete a file in `dir`.
            TargetOverlaps: On entering, if `dir` is inside a temporary folder.
            Unavailable: On entering, if the cluster cannot be reached.
            LeaseLost: On leaving, if the file may have been deleted during the block.

        Example:
            with garbagetruck.temp_file(suffix=".txt") as report:
                report.path.write_text("done")
                report.keep_as(report.path.parent / "report.txt")
        """
        terms = Terms(grace, ttl, labels)
        return New(
            self._borrow, terms, dir, prefix=prefix, suffix=suffix, mode=mode, is_folder=False, fallback=fallback
        )

    def use(
        self,
        path: Location | bytes | Temporary,
        *,
        grace: Duration | None = None,
        ttl: Duration = TTL_S_DEFAULT,
        labels: Mapping[str, str] = NOTHING,
    ) -> Temporary:
        """Protect an existing file, folder or object from deletion during the block, whichever program created it.

        Use the result in `with` or `async with`. A path inside a temporary folder protects that whole folder. A
        permanent file needs no lease, but an erasure of it waits for the block. A ticket stays valid after the block,
        unless you call `end_ticket`.

        Args:
            path: A path, an object's URL, a ticket from `hand_over`, or the `Temporary` of another block.
            grace: How long the file stays after its last use, in seconds or as a string such as "1h". The namespace
                sets the default and the minimum.
            ttl: How long the lease lasts after this process is killed. If the process is only suspended or cut off, the
                cluster waits longer, by default for an extra hour. The lease is renewed while the block runs.
            labels: Key-value labels for the lease. The default is a label that names this program.

        Returns:
            A context manager that protects the file on entering, and has its `path`.

        Raises:
            Gone: On entering, if the file has been deleted or is being deleted, or the ticket has been forgotten.
            ResourceBeingCleaned: On entering with a ticket, if the file is being erased. That may still be cancelled.
            InvalidArgument: On entering, if the path or ticket is not valid, or this program cannot see the file's
                root.
            TargetInUse: On entering, if the file is leased in another namespace.
            TargetOverlaps: On entering, if the path is a permanent folder that contains temporary files.
            PreconditionFailed: On entering, if the file may be deleted, but no lease can protect it.
            Unavailable: On entering, if the cluster cannot be reached.
            LeaseLost: On leaving, if the file may have been deleted during the block.

        Example:
            with garbagetruck.use(ticket) as upload:
                print(upload.path.read_bytes())
                upload.end_ticket()
        """
        return Existing(self._borrow, Terms(grace, ttl, labels), path)

    @abstractmethod
    def _borrow(self, block: BlockState) -> Leasing:
        """Return the `Leasing` through which a block that is being entered talks to the cluster."""

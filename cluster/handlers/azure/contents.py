"""What Azure has of a target: its blobs, their other copies, and the reasons for which some cannot be deleted yet.

This module performs no I/O.
"""

import enum
import hashlib
import math
import re
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Self

from garbagetruck.base.printing import format_moment
from garbagetruck.base.units import MS_PER_S
from garbagetruck.cluster.handlers.buckets import Location
from garbagetruck.cluster.handlers.interface import ABSENT, NotYet
from garbagetruck.cluster.handlers.observations import Observation
from garbagetruck.cluster.handlers.settings import UNFENCED
from garbagetruck.cluster.handlers.witnesses import Retained, RetainedUntilDate
from garbagetruck.survey.places.bucket import identify_object
from garbagetruck.survey.places.lister import ListedObject

DATED_AGAIN_S_MAX = 3_600.0
"""The longest pause of a cleanup that waits for a date, because an operator may end that wait earlier."""
DATED_AGAIN_S_MIN = 5.0

_ONE_BLOB = re.compile(r"blob (?P<etag>\S+) of (?P<size>[0-9]+) bytes(?P<versioned> with versions)?")


class Kind(enum.Enum):
    """What an entry of a listing is. The value is its name in messages."""

    BLOB = "blob"
    SNAPSHOT = "snapshot"
    VERSION = "version"
    """A version that is no longer the current one."""
    BLOCKS = "uncommitted upload"
    """The blocks of an upload that was never committed. They have no ETag."""


@dataclass(frozen=True, slots=True)
class Wait:
    """A reason for which Azure does not delete something now, but will later."""

    because: str
    until_s: float | None = None
    """When the reason ends by itself, in seconds since 1970, if that is known."""

    @property
    def again_in_s(self) -> float | None:
        """When to ask again. None leaves that to the cluster, whose pauses grow with the time waited."""
        if self.until_s is None:
            return None
        return min(max(self.until_s - time.time(), DATED_AGAIN_S_MIN), DATED_AGAIN_S_MAX)

    def describe(self, key: str) -> str:
        return f"{self.because} (key {key!r})"  # the key comes last, because long messages are truncated


LEASED = Wait("a program holds an Azure lease on the blob, and the handler never breaks one")
LEGAL_HOLD = Wait("the blob is under a legal hold")
HAS_SNAPSHOTS = Wait("the blob has snapshots, which Azure would delete with it; delete them, or `erase` the blob")


def wait_for_retention(until_s: float | None) -> Wait:
    """Return the wait for a time-based immutability policy. Azure does not tell the end of a container's policy."""
    because = "the blob is under an immutability policy"
    if until_s is not None:
        because += f" until {format_moment(int(until_s * MS_PER_S))}"
    return Wait(because, until_s)


def wait_for_soft_delete(kind: Kind, until_s: float | None, why_not_purged: str) -> Wait:
    """Return the wait for a soft-deleted copy, which Azure can restore until about `until_s`."""
    until = "its retention ends" if until_s is None else time.strftime("about %Y-%m-%d", time.gmtime(until_s))
    return Wait(f"Azure keeps a soft-deleted {kind.value} until {until}, and {why_not_purged}", until_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """A blob, or another copy of its data."""

    key: str
    kind: Kind = Kind.BLOB
    id: str = ""
    """The id of a snapshot or an old version. Azure never gives it out again."""
    etag: str = ""
    """The ETag, without quotes. Every write changes it, even one of the same bytes. Taking a snapshot does not."""
    size: int = 0
    is_versioned: bool = False
    """True if deleting this blob only turns it into an old version."""
    is_soft_deleted: bool = False
    kept_until_s: float | None = None
    """About when Azure drops a soft-deleted copy, in seconds since 1970."""
    wait: Wait | None = None
    described: ListedObject | None = field(default=None, compare=False)
    """The entry as a survey knows it. It is set if Azure has listed or described the entry."""

    @property
    def fingerprint(self) -> str:
        """A text that differs between any two entries, and changes when a blob is written or soft-deleted."""
        return f"{self.key!r} {self.kind.name} {self.id} {self.etag} {self.is_soft_deleted}"


@dataclass(frozen=True, slots=True)
class Contents:
    """The entries that one look at a target has found."""

    location: Location
    entries: tuple[Entry, ...]
    is_complete: bool = True
    """False if the look stopped at a limit, so that there may be more."""

    @classmethod
    def from_identity(cls, location: Location, identity: str) -> Self | None:
        """Return the contents that this identity describes, if it is that of a single blob."""
        blob = _ONE_BLOB.fullmatch(identity)
        if blob is None or location.is_prefix:
            return None
        entry = Entry(key=location.key, etag=blob["etag"], size=int(blob["size"]), is_versioned=bool(blob["versioned"]))
        return cls(location, (entry,))

    @property
    def is_empty(self) -> bool:
        return self.is_complete and not self.entries

    @property
    def deletable(self) -> list[Entry]:
        return [each for each in self.entries if each.wait is None]

    @property
    def waits(self) -> list[tuple[Wait, str]]:
        """The waits of the other entries, each with its key."""
        return [(each.wait, each.key) for each in self.entries if each.wait is not None]

    @property
    def identity(self) -> str:
        """The text that the claim commits. It changes whenever an entry does."""
        return self._summarize() if self.entries else ABSENT

    @property
    def size_bytes(self) -> int | None:
        """The size of all entries, or None unless deleting them is known to free it."""
        is_size_known = self.is_complete and not any(
            each.is_versioned or each.wait or each.kind is not Kind.BLOB for each in self.entries
        )
        return sum(each.size for each in self.entries) if self.entries and is_size_known else None

    def _summarize(self) -> str:
        first = self.entries[0]
        is_one_blob = len(self.entries) == 1 and first.kind is Kind.BLOB and not first.is_soft_deleted
        if is_one_blob and not self.location.is_prefix:
            return f"blob {first.etag} of {first.size} bytes{' with versions' if first.is_versioned else ''}"
        lines = "\n".join(each.fingerprint for each in self.entries)
        digest = hashlib.blake2b(lines.encode("utf-8", "surrogatepass"), digest_size=16).hexdigest()
        unfenced = UNFENCED if any(each.kind is Kind.BLOCKS for each in self.entries) else ""
        return f"{unfenced}{len(self.entries)} entries {digest}"

    def observe(self) -> Observation:
        """Return the observation for a claim. Raise `NotYet` if nothing may be deleted now."""
        if (not_yet := self.find_reason_to_wait()) is not None:
            raise not_yet
        blob = self.entries[0].described if self.entries and not self.location.is_prefix else None
        return Observation(self.identity, self.size_bytes, sighted=blob and identify_object(blob))

    def find_reason_to_wait(self) -> NotYet | None:
        """Return why nothing may be deleted now, or None.

        A leased blob is in use, and so protects its whole target (I18). A retained entry protects only itself.
        """
        waits = self.waits
        leased = [(wait, key) for wait, key in waits if wait is LEASED]
        if not leased and (self.deletable or not waits):
            return None
        wait, key = find_longest_wait(leased or waits)
        wait_type = Retained if wait.until_s is None else RetainedUntilDate
        return wait_type(wait.describe(key), again_in_s=wait.again_in_s)


def find_longest_wait(waits: Iterable[tuple[Wait, str]]) -> tuple[Wait, str]:
    """Return the pair of a wait and its key that ends last. A wait without a date counts as endless."""
    return max(waits, key=lambda each: each[0].until_s or math.inf)

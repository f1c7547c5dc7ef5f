"""What a node remembers of earlier grants and client authorities, also across restarts.

Holders depend on both. A token that was valid shows whose leases a refused caller has, and an authority that is gone
shows that some holders cannot connect (I12). Nothing here ever allows a call.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog

from garbagetruck.base.files import PRIVATE, replace_file
from garbagetruck.cluster.access.grants import LEASE, Grant, Grants

FORMER_MS = 31 * 86_400_000
"""How long a grant is remembered after it has changed: longer than the longest TTL."""
FORMER_MAX = 20_000
"""So many changed grants are remembered. Beyond that the oldest are forgotten."""

_log = structlog.get_logger(__name__)


class _File(msgspec.Struct, frozen=True):
    grants: tuple[tuple[str, Grant, int], ...] = ()
    """(fingerprint of a proof, grant, when that ended in milliseconds since 1970; 0 while it is in force)"""
    authorities: frozenset[str] = frozenset()
    """Those in force, and removed ones that the cluster has not been told of."""


def _fingerprint(proof: str) -> str:
    """Only the grants file has the proofs themselves."""
    return hashlib.sha256(proof.encode()).hexdigest()


class History:
    """One thread at a time loads, changes and saves it. The main loop reads it meanwhile, and calls `note_told`."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._known = self._saved = _File()
        self._by_proof: dict[str, list[Grant]] = {}
        self._in_force = self._told = frozenset[str]()

    def load(self, authorities: frozenset[str]) -> None:
        """`authorities` were in force at the last run, according to another source."""
        try:
            self._saved = msgspec.json.decode(self._path.read_bytes(), type=_File) if self._path else _File()
        except FileNotFoundError:
            pass
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            _log.warning("access_history_not_read", path=str(self._path), reason=str(error))
        self._known = _File((), self._saved.authorities | authorities)
        self._remember(self._saved.grants)

    def save(self) -> None:
        if self._path is not None and self._known != self._saved:
            with suppress(OSError):  # a full disk stops no change of access; the next call tries again
                replace_file(self._path, msgspec.json.encode(self._known), mode=PRIVATE)
                self._saved = self._known

    def take_grants(self, grants: Grants, now_ms: int) -> None:
        current = dict.fromkeys(
            (_fingerprint(proof), Grant(grant.name, "client", grant.namespaces, grant.holders))
            for proof, (grant, _) in grants.by_proof.items()
            if grant.can(LEASE)
        )
        former = sorted(
            ((proof, grant, ms or now_ms) for proof, grant, ms in self._known.grants if (proof, grant) not in current),
            key=lambda each: each[2],
        )
        self._remember((*former[-FORMER_MAX:], *((*each, 0) for each in current)))
        self.forget_old_grants(now_ms)

    def forget_old_grants(self, now_ms: int) -> None:
        if self._known.grants and 0 < self._known.grants[0][2] < now_ms - FORMER_MS:  # the oldest is first
            self._remember(tuple(each for each in self._known.grants if not 0 < each[2] < now_ms - FORMER_MS))

    def _remember(self, grants: tuple[tuple[str, Grant, int], ...]) -> None:
        by_proof = defaultdict(list)
        for proof, grant, _ in grants:
            by_proof[proof].append(grant)
        self._known = _File(grants, self._known.authorities)
        self._by_proof = by_proof

    def grants_of(self, proofs: Iterable[str]) -> list[Grant]:
        """The namespaces and holders that these proofs give, or gave."""
        return [grant for proof in proofs for grant in self._by_proof.get(_fingerprint(proof), ())]

    def take_authorities(self, in_force: frozenset[str]) -> None:
        self._in_force = in_force
        self._known = _File(self._known.grants, (self._known.authorities - self._told) | in_force)
        self._told &= self._known.authorities - in_force

    @property
    def has_authorities(self) -> bool:
        return bool(self._known.authorities)

    @property
    def removed_authorities(self) -> frozenset[str]:
        """Those whose removal the cluster does not know yet."""
        return self._known.authorities - self._in_force - self._told

    def note_told(self, removed: frozenset[str]) -> None:
        self._told = removed

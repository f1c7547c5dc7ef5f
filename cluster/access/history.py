"""A node's record of earlier grants and client CAs, which is saved in a file so that it survives restarts.

The record helps to protect the leases of holders that a change in access control has locked out (I12). When a caller's
token is no longer valid, the record shows which leases belong to that caller. The record also shows when a CA was
removed, in which case some holders can no longer connect. It is never used to allow a call.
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
"""How long an old grant is kept after it was changed or removed. This is longer than the longest TTL."""
FORMER_MAX = 20_000
"""The most old grants that are kept. Beyond this limit, the oldest are dropped."""

_log = structlog.get_logger(__name__)


class _File(msgspec.Struct, frozen=True):
    grants: tuple[tuple[str, Grant, int], ...] = ()
    """Rows of (hash of a credential, the credential's grant, end time).

    The end time is when the grant was changed or removed, in milliseconds since 1970. It is 0 for a current grant.
    """
    authorities: frozenset[str] = frozenset()
    """The current client CAs, and the removed CAs whose removal has not been reported to the cluster yet."""


def _fingerprint(proof: str) -> str:
    """Return the hash under which a `proof`, the value that identifies a grant's callers, is recorded.

    Only the hash is saved, so that the history file does not contain the value itself.
    """
    return hashlib.sha256(proof.encode()).hexdigest()


class History:
    """The current and earlier grants and client CAs of one node.

    Only one thread at a time may load, change or save the history. The main loop may concurrently read it, and call
    `mark_removals_reported`.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._known = self._saved = _File()
        self._by_proof: dict[str, list[Grant]] = {}
        self._current_authorities = self._reported_removed = frozenset[str]()

    def load(self, authorities: frozenset[str]) -> None:
        """Read the file of earlier grants and client CAs, and add `authorities` to its content.

        `authorities` are the client CAs that this node is known to have used before it was restarted.
        """
        try:
            self._saved = msgspec.json.decode(self._path.read_bytes(), type=_File) if self._path else _File()
        except FileNotFoundError:
            pass
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            _log.warning("access_history_not_read", path=str(self._path), reason=str(error))
        self._known = _File((), self._saved.authorities | authorities)
        self._set_grants(self._saved.grants)

    def save(self) -> None:
        if self._path is not None and self._known != self._saved:
            with suppress(OSError):  # A full disk must not block an access change. The next call retries.
                replace_file(self._path, msgspec.json.encode(self._known), mode=PRIVATE)
                self._saved = self._known

    def record_grants(self, grants: Grants, now_ms: int) -> None:
        """Record those of the current grants that permit taking leases.

        Each grant that was recorded earlier, but is no longer current, gets an end time.
        """
        current = dict.fromkeys(
            (_fingerprint(proof), Grant(grant.name, "client", grant.namespaces, grant.holders))
            for proof, (grant, _) in grants.by_proof.items()
            if grant.can(LEASE)
        )
        former = sorted(
            ((proof, grant, ms or now_ms) for proof, grant, ms in self._known.grants if (proof, grant) not in current),
            key=lambda each: each[2],
        )
        self._set_grants((*former[-FORMER_MAX:], *((*each, 0) for each in current)))
        self.forget_old_grants(now_ms)

    def forget_old_grants(self, now_ms: int) -> None:
        if self._known.grants and 0 < self._known.grants[0][2] < now_ms - FORMER_MS:  # The oldest row is first.
            self._set_grants(tuple(each for each in self._known.grants if not 0 < each[2] < now_ms - FORMER_MS))

    def _set_grants(self, grants: tuple[tuple[str, Grant, int], ...]) -> None:
        """Replace the recorded grants, and rebuild the index that finds them by the credential of their callers."""
        by_proof = defaultdict(list)
        for proof, grant, _ in grants:
            by_proof[proof].append(grant)
        self._known = _File(grants, self._known.authorities)
        self._by_proof = by_proof

    def find_grants_for_proofs(self, proofs: Iterable[str]) -> list[Grant]:
        """Return the current and earlier grants of these credentials that permit taking leases.

        Each returned grant is reduced to its namespaces and holder names.
        """
        return [grant for proof in proofs for grant in self._by_proof.get(_fingerprint(proof), ())]

    def record_authorities(self, current: frozenset[str]) -> None:
        """Record the current client CAs, and drop the removed CAs that have been reported to the cluster."""
        self._current_authorities = current
        self._known = _File(self._known.grants, (self._known.authorities - self._reported_removed) | current)
        self._reported_removed &= self._known.authorities - current

    @property
    def has_authorities(self) -> bool:
        return bool(self._known.authorities)

    @property
    def unreported_removed_authorities(self) -> frozenset[str]:
        """The client CAs that were removed, but whose removal has not been reported to the cluster yet."""
        return self._known.authorities - self._current_authorities - self._reported_removed

    def mark_removals_reported(self, removed: frozenset[str]) -> None:
        """Record that the removal of these CAs has been reported to the cluster."""
        self._reported_removed = removed

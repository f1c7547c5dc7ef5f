"""Decides when a leader sends its heartbeats: the `AppendEntries` without entries, which also carry the commit index.

Each heartbeat wakes a follower, and one with a new commit index also makes it apply entries. So heartbeats are held
back, and leave together with a message that wakes the followers anyway:

- New entries carry the commit index, and replace the heartbeat that was held for that peer.
- A round of confirmation takes the held heartbeats along. The cluster clock asks for one ten times a second.
- Without such a round, they leave every `heartbeat_ms`.

A quiet cluster is the exception: it announces each commit at once.

This module does no I/O. Only the Raft thread may use it.
"""

from collections.abc import Callable

from garbagetruck.base.pacing import TokenBucket
from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.raft.settings import RaftSettings
from garbagetruck.cluster.raft.wire import AppendEntries

PROMPT_COMMITS_MAX = 16
"""The number of commits in a burst that the leader announces at once. Further ones wait for the next heartbeat."""
PROMPT_COMMIT_EVERY_NS = 500 * NS_PER_MS
"""The time in which the leader regains the right to announce one more commit at once."""


class Heartbeats:
    """The heartbeats that a leader holds back, at most one for each peer."""

    def __init__(self, settings: RaftSettings, monotonic_ns: Callable[[], int]) -> None:
        self._interval_ns = settings.heartbeat_ms * NS_PER_MS
        self._monotonic_ns = monotonic_ns
        self._held: dict[str, AppendEntries] = {}
        self._announced_index = 0
        self._prompt_commits = TokenBucket(interval_ns=PROMPT_COMMIT_EVERY_NS, burst=PROMPT_COMMITS_MAX)
        self.due_ns = 0
        """The time from which `take_due` returns the held heartbeats."""

    def hold(self, peer_id: str, heartbeat: AppendEntries) -> None:
        """Hold a heartbeat, in place of any earlier one for this peer."""
        self._held[peer_id] = heartbeat

    def drop(self, peer_id: str) -> None:
        """Forget the heartbeat for a peer that has got entries instead, or has disconnected."""
        self._held.pop(peer_id, None)

    def mark_due(self) -> None:
        """Make the next `take_due` return the held heartbeats."""
        self.due_ns = 0

    def take_due(self, commit_index: int) -> dict[str, AppendEntries]:
        """Return the heartbeats to send now, by peer id. Call this at the end of every tick."""
        now_ns = self._monotonic_ns()
        has_news = bool(self._held) and commit_index > self._announced_index
        if now_ns >= self.due_ns:
            self.due_ns = now_ns + self._interval_ns
        elif not (has_news and self._prompt_commits.take(now_ns)):
            return {}
        self._announced_index = commit_index
        due = self._held
        self._held = {}
        return due

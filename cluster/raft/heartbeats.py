"""Decides when a leader sends its heartbeats: the `AppendEntries` without entries, which also carry the commit index.

Each heartbeat wakes a follower, and one with a new commit index also makes it apply entries. So heartbeats are held
back, and leave together with a message that wakes the followers anyway:

- New entries carry the commit index, and replace the heartbeat that was held for that peer.
- A round of confirmation takes heartbeats along, if it is for the cluster clock or for a read on a follower. The
  cluster clock asks for such a round ten times a second.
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
        self._after_entries: dict[str, AppendEntries] = {}
        """For each peer whose last message had entries, the heartbeat that only `announce_commit` sends."""
        self._is_announcing = False
        self._announced_index = 0
        self._prompt_commits = TokenBucket(interval_ns=PROMPT_COMMIT_EVERY_NS, burst=PROMPT_COMMITS_MAX)
        self.due_ns = 0
        """The time from which `take_due` returns the held heartbeats."""

    def hold(self, peer_id: str, heartbeat: AppendEntries) -> None:
        """Hold a heartbeat, in place of any earlier one for this peer."""
        self.drop(peer_id)
        self._held[peer_id] = heartbeat

    def on_entries(self, peer_id: str, message: AppendEntries) -> None:
        """Note that a peer gets entries, which serve as its heartbeat."""
        self.drop(peer_id)
        _, last_index, last_term = message.entries[-1]
        self._after_entries[peer_id] = AppendEntries(message.term, message.commit_index, last_index, last_term, [])

    def drop(self, peer_id: str) -> None:
        """Forget the heartbeat for a peer."""
        self._held.pop(peer_id, None)
        self._after_entries.pop(peer_id, None)

    def clear(self) -> None:
        """Forget the heartbeats for all peers."""
        self._held.clear()
        self._after_entries.clear()

    def announce_commit(self) -> None:
        """Make the next `take_due` return a heartbeat for every follower that may have committed entries to apply.

        That includes a follower which got the commit index along with entries, because it applies only at a heartbeat.
        """
        self._is_announcing = True
        self.mark_due()

    def mark_due(self) -> None:
        """Make the next `take_due` return the held heartbeats."""
        self.due_ns = 0

    def take_due(self, commit_index: int) -> dict[str, AppendEntries]:
        """Return the heartbeats to send now, by peer id. Call this at the end of every tick."""
        if self._is_announcing:
            self._is_announcing = False
            self._held |= self._after_entries
            self._after_entries.clear()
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

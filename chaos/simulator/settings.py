"""The settings of simulated nodes. Timeouts and sizes are small, so that a run of half a minute reaches the limits."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from garbagetruck.chaos.simulator.addresses import member_settings
from garbagetruck.chaos.simulator.raft.host import DRIFT_PPM_MAX
from garbagetruck.chaos.simulator.raft.node import CLUSTER_ID, DATA_DIR
from garbagetruck.chaos.simulator.world import RandomStream
from garbagetruck.cluster.config.settings import (
    AccessSection,
    CleanupSection,
    ClockSection,
    ClusterSection,
    NodeSection,
    NodeSettings,
    RaftSection,
    StorageSection,
)
from garbagetruck.cluster.node.compose import Tuning
from garbagetruck.cluster.replication.digests import EVERY_ENTRIES

GRACE_MS = 2_000
SEGMENT_BYTES = 64 * 1024
SNAPSHOT_ENTRIES = (24, 120, 100_000)
TUNING = Tuning(digest_after_entries=EVERY_ENTRIES, observe_timeout_ms=1_000, rest_ms=50, history_gap_wait_s=3.0)
CLEANUP = CleanupSection(
    slots=8,  # With two handlers, each can use half of the slots.
    attempt_timeout_ms=1_500,
    breaker_failures=2,
    breaker_window_ms=5_000,
    breaker_pause_ms=200,
    breaker_pause_ms_max=1_000,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class DrawnSettings:
    """The settings that are chosen randomly for each run, and are the same on all of its nodes."""

    raft: RaftSection
    clock: ClockSection
    storage: StorageSection
    access: AccessSection = field(default_factory=AccessSection)

    def for_node(self, name: str, others: Iterable[str]) -> NodeSettings:
        """Return the full settings of the node `name`, with itself and `others` as the cluster's members."""
        return NodeSettings(
            cluster=build_cluster_section(sorted({name, *others})),
            node=NodeSection(id=name, data_dir=DATA_DIR),
            raft=self.raft,
            clock=self.clock,
            cleanup=CLEANUP,
            storage=self.storage,
            access=self.access,
        )


def build_cluster_section(members: Iterable[str]) -> ClusterSection:
    """Return the settings of a cluster with these members, and a grace that passes many times in one run."""
    return ClusterSection(id=CLUSTER_ID, initial_grace_ms_min=GRACE_MS, members=tuple(map(member_settings, members)))


def choose_random_settings(chance: RandomStream) -> DrawnSettings:
    """Choose random settings for one run. The storage settings matter only if the run has a backup storage."""
    heartbeat_ms = chance.choice((50, 100, 100))
    return DrawnSettings(
        raft=RaftSection(
            heartbeat_ms=heartbeat_ms,
            election_timeout_ms_min=5 * heartbeat_ms,
            election_timeout_ms_max=10 * heartbeat_ms,
            leader_fallback_ms=5 * heartbeat_ms,
            segment_bytes=SEGMENT_BYTES,
            snapshot_entries=chance.choice(SNAPSHOT_ENTRIES),
        ),
        clock=ClockSection(drift_ppm_max=DRIFT_PPM_MAX, tick_ms=chance.choice((200, 1_000))),
        storage=StorageSection(
            archive_interval_ms=chance.choice((100, 1_000)),
            archive_backlog_bytes_max=chance.choice((2 * SEGMENT_BYTES, 1 << 30)),
            snapshot_interval_ms=chance.choice((3_000, 8_000, 1_000_000)),
            snapshots_min=1,
            snapshots_max=3,
            snapshot_age_ms_max=4_000,
            cleanups_pause_after_ms=chance.choice((0, 0, 5_000)),
        ),
    )

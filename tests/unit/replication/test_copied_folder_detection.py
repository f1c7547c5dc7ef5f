"""Two processes that serve one folder are told from one that was started again."""

from garbagetruck.cluster.replication.peers.mesh import RUNS_MAX, PeerRuns


def test_i2_alternating_run_ids_reveal_copied_folder() -> None:
    runs = PeerRuns()
    assert [runs.detect_duplicate_process("disk-3", each) for each in ("a", "a", "b", "b")] == [False] * 4, (
        "it was started again"
    )
    assert runs.detect_duplicate_process("disk-3", "a")
    assert not runs.detect_duplicate_process("disk-3", "b"), "the other has ended"
    assert not runs.detect_duplicate_process("disk-2", "a")


def test_empty_or_evicted_run_id_reveals_no_copy() -> None:
    runs = PeerRuns()
    assert not any(runs.detect_duplicate_process("disk-3", each) for each in ("", "a", "", "a"))
    assert not any(runs.detect_duplicate_process("disk-3", str(each)) for each in range(RUNS_MAX))
    assert not runs.detect_duplicate_process("disk-3", "a"), "it is long ago"

"""Two processes that serve one folder are told from one that was started again."""

from garbagetruck.cluster.replication.peers.mesh import RUNS_MAX, PeerRuns


def test_i2_a_process_that_is_there_again_behind_another_proves_a_copy() -> None:
    runs = PeerRuns()
    assert [runs.is_second("disk-3", each) for each in ("a", "a", "b", "b")] == [False] * 4, "it was started again"
    assert runs.is_second("disk-3", "a")
    assert not runs.is_second("disk-3", "b"), "the other has ended"
    assert not runs.is_second("disk-2", "a")


def test_a_peer_without_a_run_proves_nothing_and_no_more_are_remembered_than_need_be() -> None:
    runs = PeerRuns()
    assert not any(runs.is_second("disk-3", each) for each in ("", "a", "", "a"))
    assert not any(runs.is_second("disk-3", str(each)) for each in range(RUNS_MAX))
    assert not runs.is_second("disk-3", "a"), "it is long ago"

"""The summary of several runs of `python -m examples.disaster`."""

from examples.disaster.__main__ import passed, summary


def verdict(lost: int, lost_after_ms: int, *, carried_on: int = 5) -> dict[str, int]:
    return {
        "acknowledged": 100,
        "restored": 100 - lost,
        "lost_after_ms": lost_after_ms,
        "cleaned_by_restore": 0,
        "session_leases": 5,
        "carried_on": carried_on,
    }


def test_summary_gives_median_and_worst_loss() -> None:
    verdicts = [verdict(0, 0), verdict(90, 1_200), verdict(20, 250)]
    assert [passed(each) for each in verdicts] == [True, False, True]
    assert summary(verdicts) == {
        "runs": 3,
        "held": 2,
        "lost_after_ms_median": 250,
        "lost_after_ms_max": 1_200,
        "lost_median": 20,
        "lost_max": 90,
        "cleaned_by_restore": 0,
    }


def test_run_fails_if_a_session_did_not_continue() -> None:
    assert not passed(verdict(0, 0, carried_on=4))

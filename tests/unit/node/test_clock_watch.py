"""The speed of cluster time, as a leader measures it."""

import pytest

from garbagetruck.cluster.node.health import ClockWatch


class Leader:
    """It applies an entry each second."""

    def __init__(self):
        self.epoch, self.real_ms, self.cluster_ms = 1, 0, 0
        self.watch = ClockWatch(self, lambda: self.real_ms * 1_000_000)

    @property
    def leading(self):
        return bool(self.epoch)

    def clock_ms(self):
        return self.cluster_ms

    def run(self, seconds, speed):
        """Return the lowest speed that was reported meanwhile."""
        reported = []
        for _ in range(seconds):
            self.real_ms += 1_000
            self.cluster_ms += round(1_000 * speed)
            self.watch.on_progress()
            reported.append(self.watch.speed)
        return min(reported)


def test_a_slow_clock_is_reported_until_it_keeps_up():
    leader = Leader()
    assert leader.run(30, 0.76) == 1
    assert leader.run(10, 0.76) == pytest.approx(0.76)
    leader.run(25, 1)
    assert leader.watch.speed == 1


def test_i7_an_outage_is_no_slow_clock():
    leader = Leader()
    leader.run(60, 1)
    leader.real_ms += 3_600_000
    assert leader.run(60, 1) == 1


def test_each_epoch_is_measured_anew():
    leader = Leader()
    leader.run(60, 0.5)
    leader.epoch = 0
    assert leader.run(60, 0) == 1
    leader.epoch = 2
    assert leader.run(60, 1) == 1

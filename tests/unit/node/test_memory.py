"""When the memory alarm begins and ends, and where its limit comes from."""

import itertools
import os

import pytest

from garbagetruck.base.units import MIB
from garbagetruck.cluster.config.values import InvalidValueError, size
from garbagetruck.cluster.node.memory import MemoryAlarm, ProcessMemory
from tests.support.fake_memory import Process
from tests.support.integrity import restored
from tests.support.machine_driver import MachineDriver, file


def alarms(*steps):
    """What was last announced after each step of (resident MiB, leases), and perhaps MiB of history."""
    process, announced, seen = Process(), [False], []
    alarm = MemoryAlarm(process, process, itertools.count(step=10**9).__next__, announced.append)
    for resident_mib, leases, *history_mib in steps:
        process.resident_mib, process.leases, process.history_mib = resident_mib, leases, sum(history_mib)
        alarm.on_progress()
        seen.append(announced[-1])
    return seen


def test_the_alarm_begins_while_a_second_state_still_fits():
    assert alarms((130, 50_000), (185, 100_000)) == [False, True]


def test_alarm_follows_leases_at_constant_memory():
    steps = (185, 100_000), (185, 95_000), (185, 80_000), (185, 95_000), (185, 100_000)
    assert alarms(*steps) == [True, True, False, False, True]


def test_few_large_leases_still_trigger_alarm():
    assert alarms((185, 100_000), (185, 0), (245, 5_000)) == [True, False, True]


def test_long_history_alone_raises_no_alarm():
    assert alarms((185, 0, 100), (185, 50_000, 100)) == [False, True]


def test_leftover_spike_memory_does_not_cap_leases():
    steps = (100, 10_000), (250, 10_000), (200, 10_000), (200, 75_000), (200, 90_000)
    assert alarms(*steps) == [False, True, False, False, True]


def test_dropped_history_frees_room_for_leases():
    assert alarms((185, 30_000, 70), (185, 30_000), (185, 75_000), (185, 90_000)) == [True, False, False, True]


@pytest.mark.parametrize(("labels", "traced_bytes"), [((), 1_250), (tuple((key, "x" * 200) for key in "abcd"), 3_600)])
def test_state_estimate_is_generous_and_stable(labels, traced_bytes):
    """`traced_bytes` is about what tracemalloc counts for one such lease with its resource."""
    log = MachineDriver().begin()
    log.many(*(log.acquiring(f"r{n}", f"h{n}", labels=labels, cleanup=file(f"r{n}")) for n in range(500)))
    assert traced_bytes < log.machine.estimated_bytes() / 500 < 2 * traced_bytes
    log.release(log.lease(cleanup=file("r")).id)
    log.one(log.reporting(log.claim().token))
    assert restored(log.machine).estimated_bytes() == log.machine.estimated_bytes()


def test_a_state_that_a_snapshot_replaced_is_freed():
    process = Process()
    alarm = MemoryAlarm(process, process, int, print)
    alarm.on_restored()
    assert process.collections == 0
    alarm.on_restored()
    assert process.collections == 1


def lay_out(root, membership, files):
    contents = {"proc/self/cgroup": membership} | {f"sys/fs/cgroup/{name}": each for name, each in files.items()}
    for name, content in contents.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(os.fsencode(f"{content}\n"))


@pytest.mark.parametrize(
    ("membership", "files"),
    [
        ("0::/", {"memory.max": 300 * MIB}),
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": 300 * MIB}),
        ("0::/a/b/c", {"a/b/c/memory.max": 350 * MIB, "a/b/memory.max": "max", "a/memory.max": 300 * MIB}),
        ("0::/a/b", {"a/b/memory.max": 300 * MIB, "a/memory.max": 350 * MIB}),
        ("0::/a/b", {"a/b/cgroup.controllers": "cpu", "a/memory.max": 300 * MIB}),
        ("0::/a", {"a/memory.max": 300 * MIB, "a/memory.swap.max": 0, "a/b/memory.max": MIB, "c/memory.max": MIB}),
        ("0::/a/b", {"a/b/memory.max": 350 * MIB, "a/b/memory.high": "max", "a/memory.high": 300 * MIB}),
        ("0::/a", {"a/memory.max": 300 * MIB, "a/memory.high": 350 * MIB}),
        ("0::/pod.slice:cri:1", {"pod.slice:cri:1/memory.max": 300 * MIB}),
        pytest.param("0::/a/caf\udce9", {"a/memory.max": 300 * MIB}, id="not UTF-8"),
        ("4:memory:/a\n0::/", {"memory/a/memory.limit_in_bytes": 300 * MIB, "memory/memory.limit_in_bytes": 2**63}),
        ("4:cpu,memory:/docker/1", {"memory/memory.limit_in_bytes": 300 * MIB}),
    ],
)
def test_limit_is_minimum_of_setting_and_cgroups(tmp_path, membership, files):
    lay_out(tmp_path, membership, files)
    limits = [ProcessMemory(each, tmp_path).limit_bytes() // MIB for each in (None, 200 * MIB, 400 * MIB)]
    assert limits == [300, 200, 300]


def test_the_limit_follows_a_resized_cgroup(tmp_path):
    memory = ProcessMemory(400 * MIB, tmp_path)
    assert memory.limit_bytes() == 400 * MIB
    for written, limit_mib in (200 * MIB, 200), (300 * MIB, 300), ("max", 400):
        lay_out(tmp_path, "0::/a", {"a/memory.max": written})
        assert memory.limit_bytes() == limit_mib * MIB


@pytest.mark.parametrize("name", ["proc/self/cgroup", "sys/fs/cgroup/a/memory.max"])
def test_a_failed_read_does_not_lift_the_limit(tmp_path, name):
    lay_out(tmp_path, "0::/a", {"a/memory.max": 300 * MIB})
    memory = ProcessMemory(None, tmp_path)
    assert memory.limit_bytes() == 300 * MIB
    (tmp_path / name).unlink()
    (tmp_path / name).mkdir()
    assert memory.limit_bytes() == 300 * MIB


def test_a_size_is_bytes_or_has_a_binary_unit():
    assert {size(128).parse(each) for each in (2**30, str(2**30), "1GiB", "1Gi", "1024 MiB")} == {2**30}
    for wrong in ("1GB", "300", True, "-1GiB", "1.5GiB"):
        with pytest.raises(InvalidValueError, match="as in 512MiB"):
            size(128).parse(wrong)

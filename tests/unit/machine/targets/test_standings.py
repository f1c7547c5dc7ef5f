"""Whether a target is tracked or kept."""

import random
from itertools import product

from garbagetruck.cluster.machine.records.outcomes import LeaseGranted
from garbagetruck.cluster.machine.targets.standings import Standing
from tests.support.integrity import check, restored
from tests.support.machine_driver import MachineDriver, file
from tests.unit.machine.lives import abandon, acquiring, clean, keep

PATHS = ["/".join(each) for depth in (1, 2, 3, 4) for each in product(("a", "ab", "b"), repeat=depth)]


def standing(log, path):
    return log.machine.classify_targets([file(path)])[0]


def overlaps(path, others):
    return any(f"{path}/".startswith(f"{other}/") or f"{other}/".startswith(f"{path}/") for other in others)


def test_standings_match_a_plain_model(seed):
    draw, log = random.Random(seed), MachineDriver().begin()
    log.settings("team")
    owned, kept = {}, set()
    for number in range(60):
        log.namespace, path = draw.choice(("default", "team")), draw.choice(PATHS[3:])
        if not overlaps(path, [*owned, *(each for each in kept if f"{each}/".startswith(f"{path}/"))]):
            granted = log.one(acquiring(log, f"r{number}", file(path)))
            assert isinstance(granted, LeaseGranted)
            owned[path] = (log.namespace, granted.lease.id)
        if number % 3 == 0 and owned:
            path = draw.choice(sorted(owned))
            log.namespace, lease_id = owned.pop(path)
            log.release(lease_id, keep=True)
            kept.add(path)
        paths = draw.sample(PATHS, len(PATHS))
        expected = [
            Standing.TRACKED if overlaps(each, owned) else Standing.KEPT if overlaps(each, kept) else Standing.UNTRACKED
            for each in paths
        ]
        digest = log.machine.digest()
        assert log.machine.classify_targets(map(file, paths)) == expected
        assert log.machine.digest() == digest
    assert restored(log.machine).classify_targets(map(file, paths)) == expected
    check(log.machine)


def test_every_step_is_tracked_until_it_is_cleaned():
    log = MachineDriver().begin()
    abandon(log, "r", file("a"), file("b"))
    assert [standing(log, each) for each in "ab"] == [Standing.TRACKED] * 2
    clean(log, "r")
    assert standing(log, "b") is Standing.TRACKED
    clean(log, "r")
    assert [standing(log, each) for each in "ab"] == [Standing.UNTRACKED] * 2


def test_a_handlers_keep_covers_every_step():
    log = MachineDriver().begin()
    abandon(log, "r", file("a"), file("b"))
    log.one(log.keeping("r", whole=True, because="confirmed"))
    assert [standing(log, each) for each in "ab"] == [Standing.KEPT] * 2


def test_a_kept_name_is_no_kept_target():
    log = MachineDriver().begin()
    keep(log, "a", file("b"))
    assert [standing(log, each) for each in "ab"] == [Standing.UNTRACKED, Standing.KEPT]

"""The target index agrees with a comparison against every owned target (I1)."""

import random

from garbagetruck.cluster.machine.records.target_index import Overlap, TargetIndex, parent_paths


def test_i1_newly_owned_folder_is_found_as_overlap() -> None:
    index = TargetIndex()
    assert index.overlap("f:/a/b/c") is None
    index.take("f:/a/b/c", 1)
    index.free("f:/a/b/c")
    index.take("f:/a/b", 2)
    assert index.overlap("f:/a/b/d") == Overlap("f:/a/b", 2, 0)


def test_i1_finds_every_overlap_in_random_history(seed: int) -> None:
    rng = random.Random(seed)
    index, owned = TargetIndex(), dict[str, int]()
    found = 0
    for generation in range(3_000):
        target = "f:" + "".join(f"/{rng.choice('abc')}" for _ in range(rng.randrange(1, 5)))
        assert index.owner(target) == owned.get(target)
        if target in owned:
            index.free(target)
            del owned[target]
            continue
        around = [container for container in parent_paths(target) if container in owned]
        within = sum(other.startswith(target + "/") for other in owned)
        overlap = index.overlap(target)
        if around:
            assert overlap == Overlap(around[0], owned[around[0]], 0)
        elif within:
            assert overlap == Overlap("", None, within)
        else:
            assert overlap is None
            index.take(target, generation)
            owned[target] = generation
        found += overlap is not None
    assert found > 100, f"seed {seed}: hardly anything overlapped, so it proves little"

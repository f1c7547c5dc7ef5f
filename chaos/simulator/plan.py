"""Chooses the nodes, faults and jobs of one run from its seed, and from the kinds that `--faults` names."""

from collections.abc import Sequence
from dataclasses import dataclass

from garbagetruck.chaos.simulator.faults import CLUSTER_FAULT_NAMES, MULTI_NODE_FAULTS, STORAGE_FAULT_NAMES
from garbagetruck.chaos.simulator.programs.episodes import EPISODES, LANES, PRESSURES, RESTORE, STORE_EPISODES
from garbagetruck.chaos.simulator.programs.faults import CANCEL, PROGRAM_FAULT_NAMES
from garbagetruck.chaos.simulator.programs.jobs import DEFAULT_JOBS, JOBS
from garbagetruck.chaos.simulator.world import World

ONE = ("n1",)
THREE = ("n1", "n2", "n3")
FIVE = ("n1", "n2", "n3", "n4", "n5")
SIZES = (ONE, ONE, THREE, THREE, THREE, THREE, THREE, FIVE)

MEMBERS = "members"
CORRUPT = "corrupt"
STORAGE = "storage"
FLEET = "fleet"
WORKERS = "workers"
OUTAGE = "store_outage"
SHARES = {MEMBERS: 0.2, CORRUPT: 0.15, STORAGE: 0.6, FLEET: 0.3, WORKERS: 0.25, OUTAGE: 0.2}
"""The optional features of a run, each with the probability that it is chosen when `--faults` is not given.

`FLEET` is chosen only for even seeds, and `CORRUPT` also enables `MEMBERS`.
"""
ERASURES = "erasures"
ERASURES_SHARE = 0.4
"""The probability of the optional feature `ERASURES`. It is drawn apart, so that it changes no other choice."""
LANE_SHARE = 0.5
LONG_GRACE_SHARE = 0.4
WAITS_SHARE = 0.75

FAULTS = (*CLUSTER_FAULT_NAMES, *PROGRAM_FAULT_NAMES, CANCEL, *EPISODES)
ALIASES = {
    "outage": ("no_majority", OUTAGE),
    "cut_client": ("cut_off",),
    "cut_node": ("cut",),
    "denied": ("refuse",),
    "imports": ("adopt",),
    "custodian": ("hold", "forget", "preview"),
    "keeps": ("upload", "erase", "retract"),
}
"""Additional names that `--faults` accepts, each with the kinds that it stands for."""
KINDS = tuple(dict.fromkeys((*FAULTS, *SHARES, ERASURES, *JOBS, *ALIASES)))


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The nodes, faults, jobs and options of one run. `parts` are its optional features, such as those of `SHARES`.

    If `has_long_grace` is set, a program that is cut off has time to reconnect and take its leases again within the
    grace.
    """

    nodes: Sequence[str]
    parts: frozenset[str]
    faults: Sequence[str]
    jobs: Sequence[str]
    has_brakes: bool
    has_long_grace: bool
    has_silence_wait: bool


def choose_random_plan(world: World, kinds: Sequence[str]) -> Plan:
    """Choose a random plan that is limited to `kinds`. Raise `ValueError` if a kind is unknown.

    If `kinds` names no fault, the run may have any fault. If it names no job, the run may have any job.
    """
    if not {*kinds} <= {*KINDS}:
        raise ValueError(f"unknown kinds of faults in {', '.join(kinds)}; choose from {', '.join(sorted(KINDS))}")
    named = {each for kind in kinds for each in ALIASES.get(kind, (kind,))}
    chance = world.random("plan")
    has_brakes = world.seed % 2 == 0
    drawn = {part for part, share in SHARES.items() if chance.happens(share) and (has_brakes or part != FLEET)}
    if world.random(ERASURES).happens(ERASURES_SHARE):
        drawn.add(ERASURES)
    parts = named & {*SHARES, ERASURES} if named else drawn
    if named & {RESTORE, *STORAGE_FAULT_NAMES}:
        parts.add(STORAGE)
    if CORRUPT in parts:
        parts.add(MEMBERS)
    skipped: set[str] = set()
    for lane in LANES:
        if not chance.happens(LANE_SHARE):
            skipped.update(lane)
    faults = [each for each in FAULTS if each in named] or [each for each in FAULTS if each not in skipped]
    impossible: set[str] = set()
    if WORKERS in parts:
        impossible.update(STORE_EPISODES)
    if STORAGE not in parts:
        impossible.add(RESTORE)
    needs_peers = MEMBERS in parts or bool(named & {*MULTI_NODE_FAULTS})
    return Plan(
        nodes=chance.choice([each for each in SIZES if len(each) > 1 or not needs_peers]),
        parts=frozenset(parts),
        faults=[each for each in dict.fromkeys(faults) if each not in impossible],
        jobs=[each for each in JOBS if each in named] or DEFAULT_JOBS,
        has_brakes=has_brakes,
        has_long_grace=bool(named & {*PRESSURES}) or (not named & {*FAULTS} and chance.happens(LONG_GRACE_SHARE)),
        has_silence_wait=chance.happens(WAITS_SHARE),
    )

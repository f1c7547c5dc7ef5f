"""What one run has: its nodes, faults and jobs, drawn from the seed and from the kinds that were named."""

from collections.abc import Sequence
from dataclasses import dataclass

from garbagetruck.chaos.simulator.faults import OF_PEERS, OF_THE_CLUSTER, OF_THE_STORAGE
from garbagetruck.chaos.simulator.programs.episodes import EPISODES, LANES, OF_STORES, PRESSURES, RESTORE
from garbagetruck.chaos.simulator.programs.faults import CANCEL, OF_A_PROGRAM
from garbagetruck.chaos.simulator.programs.jobs import JOBS, USUAL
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
"""The share of the runs without named kinds that have each part."""
LANE_SHARE = 0.5
LONG_GRACE_SHARE = 0.4
WAITS_SHARE = 0.75

FAULTS = (*OF_THE_CLUSTER, *OF_A_PROGRAM, CANCEL, *EPISODES)
ALIASES = {
    "outage": ("no_majority", OUTAGE),
    "cut_client": ("cut_off",),
    "cut_node": ("cut",),
    "denied": ("refuse",),
    "imports": ("adopt",),
    "custodian": ("hold", "forget", "preview"),
    "keeps": ("upload", "erase", "retract"),
}
KINDS = tuple(dict.fromkeys((*FAULTS, *SHARES, *JOBS, *ALIASES)))


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """`parts` are keys of `SHARES`. With the long grace, a program that resumes survives a cut."""

    nodes: Sequence[str]
    parts: frozenset[str]
    faults: Sequence[str]
    jobs: Sequence[str]
    has_brakes: bool
    has_long_grace: bool
    has_silence_wait: bool


def draw_plan(world: World, kinds: Sequence[str]) -> Plan:
    """If `kinds` names no fault, or no job, the run may have any. Raises `ValueError` for unknown kinds."""
    if not {*kinds} <= {*KINDS}:
        raise ValueError(f"unknown kinds of faults in {', '.join(kinds)}; known are {', '.join(sorted(KINDS))}")
    named = {each for kind in kinds for each in ALIASES.get(kind, (kind,))}
    chance = world.random("plan")
    has_brakes = world.seed % 2 == 0
    drawn = {part for part, share in SHARES.items() if chance.happens(share) and (has_brakes or part != FLEET)}
    parts = named & {*SHARES} if named else drawn
    parts |= {STORAGE} if named & {RESTORE, *OF_THE_STORAGE} else set()
    parts |= {MEMBERS} if CORRUPT in parts else set()
    idle = {kind for lane in LANES if not chance.happens(LANE_SHARE) for kind in lane}
    faults = [each for each in FAULTS if each in named] or [each for each in FAULTS if each not in idle]
    impossible = {*(OF_STORES if WORKERS in parts else ()), *(() if STORAGE in parts else (RESTORE,))}
    needs_peers = MEMBERS in parts or bool(named & {*OF_PEERS})
    return Plan(
        nodes=chance.choice([each for each in SIZES if len(each) > 1 or not needs_peers]),
        parts=frozenset(parts),
        faults=[each for each in dict.fromkeys(faults) if each not in impossible],
        jobs=[each for each in JOBS if each in named] or USUAL,
        has_brakes=has_brakes,
        has_long_grace=bool(named & {*PRESSURES}) or (not named & {*FAULTS} and chance.happens(LONG_GRACE_SHARE)),
        has_silence_wait=chance.happens(WAITS_SHARE),
    )

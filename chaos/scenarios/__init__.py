"""All scenarios, as `garbagetruck chaos list` prints them."""

from collections.abc import Mapping

from garbagetruck.chaos.scenarios import (
    access,
    clocks,
    damages,
    databases,
    disks,
    fleets,
    handlers,
    kills,
    loads,
    mass_expiry,
    networks,
    node_outages,
    operators,
    restarts,
    restores,
    sick_nodes,
    soak,
    threads,
    workers,
)
from garbagetruck.chaos.scenarios.scenario import Scenario

_MODULES = (
    kills,
    node_outages,
    threads,
    networks,
    disks,
    sick_nodes,
    restarts,
    clocks,
    operators,
    handlers,
    workers,
    damages,
    mass_expiry,
    fleets,
    databases,
    restores,
    loads,
    access,
    soak,
)
SCENARIOS: Mapping[str, Scenario] = frozendict(
    {each.name: each for module in _MODULES for each in vars(module).values() if isinstance(each, Scenario)}
)

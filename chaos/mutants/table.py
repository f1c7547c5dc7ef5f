"""All mutants, by name. `garbagetruck chaos mutants --list` prints the table."""

from collections.abc import Mapping
from types import MappingProxyType

from garbagetruck.chaos.mutants import cluster, programs, raft, workers
from garbagetruck.chaos.mutants.mutant import Mutant

MUTANTS: Mapping[str, Mutant] = MappingProxyType(
    {
        each.name: each
        for module in (cluster, raft, programs, workers)
        for each in vars(module).values()
        if isinstance(each, Mutant)
    }
)

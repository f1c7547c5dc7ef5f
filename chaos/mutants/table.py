"""All mutants, by name.

`garbagetruck chaos mutants --list` prints them.
"""

from collections.abc import Mapping

from garbagetruck.chaos.mutants import cluster, erasures, programs, raft, workers
from garbagetruck.chaos.mutants.mutant import Mutant

MUTANTS: Mapping[str, Mutant] = frozendict(
    {
        each.name: each
        for module in (cluster, raft, programs, workers, erasures)
        for each in vars(module).values()
        if isinstance(each, Mutant)
    }
)

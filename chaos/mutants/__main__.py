"""The child process that tests one mutant: `python -m garbagetruck.chaos.mutants NAME`.

It prints the result as one line of JSON, which the `run` module reads. With `--control NAME...`, it runs the
simulations for those mutants without planting any bug.
"""

import json
import sys

from garbagetruck.chaos.mutants.table import MUTANTS
from garbagetruck.chaos.mutants.trial import Trial, TrialOutcome, run_control, run_simulated_trial
from garbagetruck.chaos.simulator.worlds import silence_logs

CONTROL = "--control"


def main(arguments: list[str]) -> None:
    silence_logs()
    trial = _run_control_trial(arguments[1:]) if arguments[0] == CONTROL else run_simulated_trial(MUTANTS[arguments[0]])
    sys.stdout.write(json.dumps({"fate": trial.fate.value, "said": trial.said}) + "\n")


def _run_control_trial(names: list[str]) -> Trial:
    """Check that the simulations which should detect the named bugs (mutants) pass when no bug is planted.

    Only seed 1 is run. The outcome is SURVIVED if they all pass, and UNDECIDED otherwise.
    """
    violated = run_control(MUTANTS[name].catcher for name in names)
    if violated is None:
        return Trial(TrialOutcome.SURVIVED, "")
    return Trial(TrialOutcome.UNDECIDED, violated)


if __name__ == "__main__":
    main(sys.argv[1:])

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
FORMER_NAMES = {
    "a-pause-counts-in-full": "stall-counts-as-cluster-time",
    "a-new-leader-adds-a-little-time": "election-adds-cluster-time",
    "the-probe-does-not-go-through-the-queue": "clock-probe-skips-commit-queue",
    "nothing-ticks": "idle-leader-logs-no-time",
    "a-vote-is-taken-for-leadership": "leader-serves-before-catching-up",
    "any-epoch-may-enter": "deposed-leader-batch-is-applied",
    "an-unknown-outcome-is-called-a-failure": "unknown-outcome-reported-as-failure",
    "answers-are-not-remembered": "retried-request-applies-twice",
    "tokens-repeat-themselves": "fencing-tokens-repeat",
    "what-is-being-cleaned-is-adopted": "acquire-granted-during-cleanup",
    "a-claim-is-not-checked-against-what-changed-since": "claim-ignores-resource-revision",
    "late-holders-get-only-the-grace": "brake-releases-before-late-holders",
    "a-handler-fails-as-often-as-it-likes": "breaker-never-opens",
    "a-current-incarnation-holds-its-cleanups": "storage-check-blocks-all-cleanups",
    "whoever-asks-again-is-taken-for-a-copy": "reconnect-is-mistaken-for-a-clone",
    "a-follower-takes-messages-as-they-come": "repeated-append-truncates-log",
    "a-leader-counts-what-its-own-disk-has-not": "leader-counts-unsynced-entries",
    "entries-are-cut-up": "proposal-exceeds-message-size",
    "nobody-is-asked-before-an-election": "election-skips-prevote",
    "a-second-change-does-not-wait-for-the-first": "voter-changes-overlap",
    "a-restart-goes-back-behind-the-last-changes": "restart-uses-outdated-voters",
    "what-a-failed-sync-left-in-memory-is-believed": "restart-trusts-unsynced-entries",
    "who-is-not-called-does-not-call": "returning-node-never-dials",
    "whoever-bears-a-founders-name-is-that-founder": "empty-node-counts-as-founder",
    "a-founder-is-founded-again": "founder-bootstraps-twice",
    "nobody-confirms-leadership": "leader-skips-quorum-check",
    "functions-need-no-embargo": "worker-cleanup-skips-embargo",
}
"""Maps the names that the deliberate bugs (mutants) had in version 0.3 to their current names.

The command still accepts the old names.
"""

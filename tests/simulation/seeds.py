"""The seeds that the tests simulate, for each world."""

SEEDS = {"cluster": (1, 4), "raft": (1, 2, 4)}
"""Those of every `make test`."""
ALL_SEEDS = {
    "cluster": (1, 2, 4, 7, 13, 261_386, 261_396, 270_217, 270_295, 270_530, 270_608, 271_031, 280_103, 280_168),
    "raft": range(1, 7),
}
"""Those of `make long`. `test_seeds_cover_the_parts` says what those of the cluster must have between them.

The large ones lose the end of a ticket in a restore, rewrite a batch that is in flight, refuse the repeat of a lost
keep, send a handler's second name to a node that is joining, damage one small file twice, release a lease by its
request after a restore, start a node after its removal, and read a thing before its lost keep is repeated.
"""

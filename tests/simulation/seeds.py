"""The seeds that every run of the tests simulates, for each world."""

SEEDS = {"cluster": (1, 4, 13), "raft": range(1, 7)}
"""`test_seeds_cover_the_parts` says what those of the cluster must have between them."""

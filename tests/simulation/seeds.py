"""The seeds that every run of the tests simulates, for each world."""

SEEDS = {"cluster": range(1, 5), "raft": range(1, 7), "programs": range(1, 4)}

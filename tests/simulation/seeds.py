"""The seeds that every run of the tests simulates, for each world."""

SEEDS = {"cluster": range(1, 5), "raft": range(1, 7), "programs": (1, 2, 3, 121)}
"""In the first three runs of programs workers delete. In the last the nodes do, and the cluster is restored."""

"""A deterministic simulator, which runs the nodes' real code with a simulated network, disks, clocks and store.

`python -m garbagetruck.chaos.simulator --seeds 100 --start 1` runs a hundred seeds, and reports those that violate an
invariant. The same seed always produces the same history, byte for byte.
"""

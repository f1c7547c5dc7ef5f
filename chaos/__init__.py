"""Faults, workloads, checkers and the seeded simulator that try to break the invariants.

Terms that several folders here use:

- The *stage* is the interface through which a scenario injects faults, and records its checks.
- A fault's *proof* describes the effect that it had. Without one, a run is undecided.
- A *wire* is a TCP proxy that can block or delay connections.
- An *order* is a text in a file that makes a node or worker apply a fault to itself.
- The *vault* is a test store that enforces fencing tokens.
- A *promise* is a lease that the cluster has acknowledged, with the time until which its holder may rely on it.
- A *standstill* is a period in which the process that drives a run was itself stalled.
- An *oracle* is a part of the simulator that watches a run from outside, and reports a broken invariant.
"""

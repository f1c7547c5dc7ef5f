"""What keeps a session and its leases alive, across node failures, outages and restores.

The package offers `Session`. Its modules, in the order in which to read them:

- `state` and `tracked_lease`: the phases of a session, and what it has to do with each lease. Two tables, and no calls.
- `session`: what a program calls, and how a session opens and closes.
- `holdings`: the program's acquires, releases, keeps and blocks, also when their callers stop waiting.
- `heartbeat`: when renewals are due. `stream`: the second sign of life, for when they cannot be sent.
- `registration`: the calls to the cluster, and a new session id after an expiry or a restore.
- `recovery`: which lost lease is acquired again, and how. `leaked_leases`: those that the program never got.
"""

from garbagetruck.client.session.session import Session

__all__ = ["Session"]

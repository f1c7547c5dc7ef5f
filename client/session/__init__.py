"""Keeps a session and its leases alive through node failures, outages and restores.

The package exports `Session`. Its modules are best read in this order:

- `state` and `tracked_lease`: the state machines of a session and of each of its leases. They make no calls.
- `session`: the public API, and how a session opens and closes.
- `holdings`: the program's acquires, releases, keeps and `with` blocks, including their cancellation.
- `heartbeat`: schedules the renewals.
- `stream`: an open gRPC stream that keeps the session alive when the process cannot send renewals.
- `registration`: the calls to the cluster, and the replacement of a session after an expiry or a restore.
- `recovery`: decides which leases are acquired again after that, and acquires them.
- `leaked_leases`: releases the leases that the cluster granted but the program never received.
"""

from garbagetruck.client.session.session import Session

__all__ = ["Session"]

"""Keeps a session and its leases alive through node failures, outages and restores.

Terms:

- A session or lease is *unconfirmed* while it is past its deadline, and the cluster has not said whether it still
  lives. Users see that as `in_doubt`. It has nothing to do with the cluster's doubts after a restore.
- A session *registers* a lease *anew* when it leases the resource again after a restore has lost the lease.
- A *wish* is what a session still has to do for a lease, such as a keep.
- An *owed call* is a call that the session's heartbeats retry until it succeeds.
- A *leaked lease* is one that the cluster may have granted, but that the program never received.

The package exports `Session`. Its modules are best read in this order:

- `state` and `tracked_lease`: the state machines of a session and of each of its leases. They make no calls.
- `session`: the public API, and how a session opens and closes.
- `holdings`: the program's acquires, releases, keeps and `with` blocks, including their cancellation.
- `heartbeat`: schedules the renewals.
- `stream`: an open gRPC stream that keeps the session alive when the process cannot send renewals.
- `registration`: the calls to the cluster, and the replacement of a session after an expiry or a restore.
- `recovery`: decides which leases are acquired again after that, and acquires them.
- `leaked_leases`: finds and releases the leaked leases.
"""

from garbagetruck.client.session.session import Session

__all__ = ["Session"]

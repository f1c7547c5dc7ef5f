"""How calls reach the cluster. The package offers `Connection`, and the `Reply` and `Incarnation` of its answers.

`connection` retries a call across the `endpoints` and learned `members`, with `credentials`. `caller` builds requests,
and `coalescing` batches them. `failures` and `tracebacks` make errors. `portal` and `process` run the client's thread.
`outage` knows when the cluster does not answer, `probe` looks for its return, and `postponed` has the calls that wait.
"""

from garbagetruck.client.connection.connection import *  # noqa: F403  # releases had all of its names here

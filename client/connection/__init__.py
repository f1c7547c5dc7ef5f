"""How calls reach the cluster. The package offers `Connection`, and the `Reply` and `Incarnation` of its answers.

`connection` retries a call across the `endpoints` and learned `members`, with `credentials`. `caller` builds requests,
and `coalescing` batches them. `failures` and `tracebacks` make errors. `portal` and `process` run the client's thread.
"""

from garbagetruck.client.connection.connection import *  # noqa: F403  # releases had all of its names here

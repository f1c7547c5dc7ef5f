"""Lets a program run cleanups with its own functions, as a worker. The package exports `work` and its `Offer`.

- `protocol` polls the cluster for tasks, and reports their results.
- `tasks` calls the program's functions, and defines the `Task` that they receive.
"""

from garbagetruck.client.worker.protocol import *  # noqa: F403  # Earlier releases defined these names here.

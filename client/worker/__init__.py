"""What a program needs to run cleanups itself. The package offers `work`, and the `Offer` that it takes.

`protocol` polls for tasks and answers them. `tasks` calls the program's functions, and has the `Task` that they get.
"""

from garbagetruck.client.worker.protocol import *  # noqa: F403  # releases had all of its names here

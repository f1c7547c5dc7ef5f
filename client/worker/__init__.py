"""Lets a program run cleanups with its own functions, as a worker.

- `protocol` polls the cluster for tasks, and reports their results.
- `tasks` calls the program's functions, and defines the `Task` that they receive.
"""

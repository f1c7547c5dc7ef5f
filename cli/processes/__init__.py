"""Implements `lease exec`, `run` and `worker`: runs child processes, enforces their deadlines, and cleans a root."""

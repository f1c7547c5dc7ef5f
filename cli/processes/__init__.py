"""The work behind `lease exec`, `run` and `worker`: child processes, their deadlines, and the cleaning of a root."""

"""The work behind `lease exec` and `worker`: child processes, their deadlines, and the cleaning of a root."""

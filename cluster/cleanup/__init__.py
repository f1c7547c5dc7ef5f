"""Runs cleanups on the leader: the executor, the registry of handlers, and the leader's side of workers."""

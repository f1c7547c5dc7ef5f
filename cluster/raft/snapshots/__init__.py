"""Snapshots of the state machine, which allow the Raft log to be compacted.

`format` defines the file format, `store` manages the files, `taking` schedules and writes new snapshots, and `transfer`
sends them from the leader to followers.
"""

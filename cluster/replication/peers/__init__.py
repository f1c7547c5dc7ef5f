"""Traffic between nodes apart from Raft: forwarded writes and reads, and status requests."""

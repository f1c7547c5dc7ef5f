"""The traffic between nodes that is not part of Raft: forwarded writes and reads, and status requests."""

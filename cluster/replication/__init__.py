"""The way of a write through a node, from the leader's queue to the applied entry, and what only the leader does."""

"""Copies a node's snapshots to the storage, and archives the log there while the node leads."""

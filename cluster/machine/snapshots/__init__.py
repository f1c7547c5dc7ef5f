"""Snapshots and migrations."""

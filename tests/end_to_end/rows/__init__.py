"""Rows in batches, with real nodes and a real PostgreSQL."""

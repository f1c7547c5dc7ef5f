"""Leases, sessions and resources."""

"""Temporary things on a real node."""

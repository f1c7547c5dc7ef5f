"""Cleanups."""

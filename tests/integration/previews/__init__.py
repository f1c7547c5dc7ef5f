"""Compares every preview and confirmation with what is then deleted."""

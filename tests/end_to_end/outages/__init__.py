"""Failing fast and falling back. The table of situations has the calls of a block under both options."""

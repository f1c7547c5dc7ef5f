"""`scan` against a real node."""

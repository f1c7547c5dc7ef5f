"""Lists a place: a folder, or a prefix in a bucket. `interface.py` has what the two have in common."""

"""The parts of `garbagetruck erase`: `steps` makes the calls, `items` records results, and `report` prints them.

`deletions` finds what a prefix leaves out.
"""

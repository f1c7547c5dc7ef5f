"""The parts of `garbagetruck erase`: `job` orders the steps, `steps` makes the calls, and `report` prints the results.

`items` records what has become of each thing, and `prefix` turns the listing of a prefix into items.
"""

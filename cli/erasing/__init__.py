"""The parts of `garbagetruck erase`: `steps` makes the calls, `items` records results, and `report` prints them."""

"""Mutants: deliberate bugs that each disable one guard of the product, to prove that the simulators find them."""

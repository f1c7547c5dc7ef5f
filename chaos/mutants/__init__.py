"""Mutants: deliberate bugs that each disable one safety check, to prove that the simulators find such bugs."""

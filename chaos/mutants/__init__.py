"""Mutants: deliberate bugs that each disable one safety check, to prove that the simulators find such bugs.

A mutant's *catcher* is the simulation that must detect it.
"""

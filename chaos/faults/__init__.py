"""Faults for real processes and their network. Each fault must prove its effect, or the run is undecided."""

"""Faults for real processes and their network.

Each fault must show that it had an effect. Otherwise the test run neither passes nor fails, but is "undecided".
"""

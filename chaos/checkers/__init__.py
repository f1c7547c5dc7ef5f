"""Checks of the history that a chaos run on real processes has recorded.

The checkers share no code with `cluster`, so that they cannot repeat its mistakes.
"""

"""The replicated state machine. It applies operations and returns their outcomes.

It is deterministic: it reads no clock, uses no randomness and performs no I/O.
"""

"""The replicated state machine. It applies operations and returns their outcomes.

It is deterministic: it reads no clock, uses no randomness and performs no I/O.

Unless they name a feature level, the comments in this package describe the newest one. Older levels may behave
differently: see `features`.
"""

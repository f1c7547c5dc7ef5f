"""The replicated state machine. It applies operations and returns their outcomes.

It is deterministic: it reads no clock, uses no randomness and performs no I/O.

The machine's behaviour has numbered versions, called feature levels: see `features`. The comments in this package
describe the newest level, unless they name another. Older levels may behave differently.
"""

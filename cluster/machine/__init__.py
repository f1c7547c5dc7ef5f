"""The replicated state machine. It applies operations and returns their outcomes.

It is deterministic: it reads no clock, uses no randomness and performs no I/O. ARCHITECTURE.md has the order of its
folders, and the first page of each says what it decides.

The machine's behaviour has numbered versions, called feature levels: see `records/features.py`. The comments in this
package describe the newest level, unless they name another. Older levels may behave differently.

Every node must get the same result from an entry, also when it replays one that is years old. So a change to a rule,
even to one of its constants, needs a new feature, and the old behaviour stays for the levels below it.
"""

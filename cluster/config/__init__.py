"""A node's configuration.

- `settings` declares each setting with its meaning, bounds and default.
- `executor` has the records that the cleanup executor takes.
- `values` checks a value against its bounds, by its kind (`whole`, `duration`, ...).
- `tables` does the same for the two settings that are tables: members and handlers.
- `checks` checks the relations between settings.
- `loading` merges file, environment and flags, and runs all these checks.
- `reference` generates docs/reference/configuration.md.
"""

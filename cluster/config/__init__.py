"""A node's configuration: how it is declared, loaded and validated.

- `settings` declares each setting with its meaning, bounds and default.
- `executor` defines the settings of the cleanup executor.
- `values` parses and validates single values, such as numbers and durations.
- `tables` parses and validates the two settings that are tables: the members and the handlers.
- `checks` finds conflicts between settings.
- `loading` merges the file, the environment and the flags, and runs all of these checks.
- `scratch_root` recognises the root of `init --scratch`, which has no trash.
- `effects` declares what each setting needs in order to have an effect, and `ineffective` finds those that have none.
- `reference` generates docs/reference/configuration.md.
"""

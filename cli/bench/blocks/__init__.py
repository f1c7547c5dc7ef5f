"""The benchmark scenarios `block`, `scratch` and `upload`: several programs, each with one call at a time."""

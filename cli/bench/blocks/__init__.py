"""The benchmark scenarios `block` and `upload`: several programs, each with one synchronous call at a time."""

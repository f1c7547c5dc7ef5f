"""Runs a whole cluster on one machine for the `up` command: lays out its files, and supervises its nodes."""

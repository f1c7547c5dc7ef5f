"""Formats the output of commands: tables, JSON, error messages and suggested commands."""

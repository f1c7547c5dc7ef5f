"""Reads an SQLite file, without creating or changing any file."""

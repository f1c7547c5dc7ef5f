"""Suggests `query`, `ignore` and `unnamed` after a first look, and tells which files are derived from named ones.

All of this is guessed from names. So it only spares files and advises the user, and no guess lets a file go by itself.
`suggesting.py` is the entry, and `records.py` has what it returns.
"""

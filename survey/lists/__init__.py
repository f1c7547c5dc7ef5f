"""Searches the raw text of a user's lists of references for the names of files. It does no I/O."""

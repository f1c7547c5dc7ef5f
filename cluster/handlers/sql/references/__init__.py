"""References in PostgreSQL: their options, the user's migration, and the statements with which a node asks (I19).

`base/references.py` defines the terms.
"""

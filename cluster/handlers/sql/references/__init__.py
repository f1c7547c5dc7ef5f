"""References in PostgreSQL: their options, the user's migration, and the statements with which a node asks (I19).

Terms, besides those of `base/references.py`:

- A *guard* is the CHECK constraint and the triggers of one column.
- A *mark* is the database's record that a row has held a value, so that a pending row with it is no draft.
"""

"""Lets the rows of a database hold files: finds and records places, asks before each deletion, and hands over (I19).

Every node has `places`, and records them. Only the leader runs the `gate` before deletions, the `watch` over each
database, and the `handover` of files whose rows are gone.

Terms, besides those of `base/references.py`:

- The *gate* is the step at which the leader asks the database whether a row holds a file.
- A *ruling* is what the database's answer means for one cleanup.
"""

"""Lets the rows of a database hold files: finds and records places, asks before each deletion, and hands over (I19).

`base/references.py` defines the terms. Every node has `places`, and records them. Only the leader runs the `gate`
before deletions, the `watch` over each database, and the `handover` of files whose rows are gone.
"""

"""The *rounds*: the surveys that a cluster takes of one place, of which each goes on from the one before.

The leader gives a round an `Order`, and gets a `Report` (`orders.py`). What the rounds remember lies in the place, in
its *record* (`record.py`). `running.py` takes one round. It does the I/O, and `judging.py`, `windows.py` and
`surprises.py` decide. docs/reference/references.md has the rules.
"""

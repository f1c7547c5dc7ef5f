"""One table of situations for both clients.

`rows` has the situations, and `model` says how each must end. `play.py` and `play.mjs` are the programs that act them
out. `stage` has their node, prepares their things, strikes the faults, and looks at what is left.
"""

"""Lets the rows of a database hold files: finds and records places, has them surveyed, and acts on that (I19).

Every node has `places`, records them, and answers `questions` about single files. Only the leader has a `surveyor` for
each place, and the `gate` before deletions. `survey/rounds` decides about the files, in a `child` process.

Terms, besides those of `base/references.py`:

- A *plan* is a place without a problem, with all its declarations.
- A *ruling* is what a survey means for one resource's cleanup.
- The *gate* is the step at which a cleanup needs a ruling.
"""

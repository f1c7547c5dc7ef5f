"""`garbagetruck scan`: compares a store with the application's databases or lists, and with the cluster.

It deletes nothing. `databases/without_cluster.py` and `with_cluster.py` each run one kind of scan.

A *reference* is a name that the application still uses, such as a path in its database. A *mention* is an occurrence
of a name anywhere in the references' text. A thing is *unexplained* if it is old enough, and neither tracked, kept,
referenced nor mentioned.
"""

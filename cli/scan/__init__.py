"""`garbagetruck scan`: compares a store with the cluster and with the application's references. It deletes nothing.

A *reference* is a name that the application still uses, such as a path in its database. A *mention* is an occurrence
of a name anywhere in the references' text. A thing is *unexplained* if it is old enough, and neither tracked, kept,
referenced nor mentioned.
"""

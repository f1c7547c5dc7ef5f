"""The journal, which stores the Raft log on this node's disk.

`log` is the interface that Raft uses, `format` defines the file format, `recovery` reads the files at start-up, and
`writer` appends to the files and syncs them.
"""

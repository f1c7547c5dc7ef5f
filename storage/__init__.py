"""Backup storage outside the nodes, from which a cluster that has lost its disks can be restored.

The storage holds snapshots, an archive of the Raft log, and the history, which records how each cleanup ended.

`protocol` defines the interface of a backend. `rules` and `history` contain the checks that all backends share. The
backends are `memory`, `directory` and `postgres`. `embedded` runs a PostgreSQL server on a machine that has none. The
`sql` handler also uses `postgres.address` and `postgres.pool`.
"""

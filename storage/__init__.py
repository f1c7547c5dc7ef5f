"""Storage outside the nodes: snapshots and an archive of the log, for when the cluster has lost its own disks.

It also keeps the history, which says how each cleanup ended.

`protocol` says what every backend promises, and `rules` and `history` hold the checks that they share. `memory`,
`directory` and `postgres` are the backends. `embedded` runs a PostgreSQL server for a machine that has none.
`postgres.address` and `postgres.pool` serve the `sql` handler, too.
"""

"""The replicated log: an ordered sequence of opaque payloads that is stored on a majority of the nodes.

- `log` is the interface for the rest of the node. `replica` implements it, and runs the Raft thread.
- `exchange` passes requests and results between the two threads. `membership` changes the voters.
- `pysyncobj` is the one adapter around that library, and lists its hazards.
- `transport` checks every message to and from pysyncobj, with the rules in `election`, `heartbeats` and `voters`.
- `journal`, `snapshots` and `storage` keep the files. `connections`, `network`, `tls` and `wire` reach the peers,
  and `probes` tests whether large messages can reach them.

A vote is made durable in three steps. `Journal.setCurrentTerm` (`journal/log.py`) queues its record. `Segments.append`
(`journal/writer.py`) writes and syncs the record. `GuardedTransport.send_when_durable` (`transport.py`) holds the
message back until then.
"""

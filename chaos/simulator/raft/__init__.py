"""The Raft simulator, which runs pysyncobj and all of `cluster/raft` on simulated disks, clocks and connections."""

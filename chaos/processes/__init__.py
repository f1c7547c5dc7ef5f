"""Runs a cluster as child processes on one machine, with proxies between the nodes. This needs no root access."""

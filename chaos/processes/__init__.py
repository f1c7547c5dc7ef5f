"""Runs a cluster as child processes on one machine, with proxies between the nodes. Only a few faults need root."""

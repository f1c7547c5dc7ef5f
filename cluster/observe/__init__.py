"""A node's HTTP interface for operators: Prometheus metrics, health probes and the web console."""

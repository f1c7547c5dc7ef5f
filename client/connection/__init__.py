"""The transport that carries the client's calls to the cluster.

A *given* address was passed to `connect`. A *learned* address comes from the cluster's list of members.

The modules are:

- `connection`: sends a call, and retries it on other nodes.
- `endpoints` and `members`: the gRPC channels to the configured nodes, and the discovery of further nodes.
- `credentials`: the client's token and TLS files.
- `caller` and `coalescing`: build requests, and combine concurrent requests into batches.
- `failures` and `tracebacks`: convert gRPC errors to the client's exceptions, and shorten their tracebacks.
- `portal` and `process`: run the client's background thread, and handle forks.
- `outage`, `probe` and `postponed`: detect an outage, poll for its end, and queue calls until then.
"""

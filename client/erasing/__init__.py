"""The implementation of `erase`: `things` works out what the caller means, and `calls` talks to the cluster."""

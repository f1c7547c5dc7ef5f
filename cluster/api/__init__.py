"""The public gRPC API.

Its methods only translate between protobuf messages and the cluster's operations and queries.
"""

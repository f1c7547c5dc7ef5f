"""The public gRPC API.

Its methods validate and authorize requests, and translate them to the cluster's operations and queries. A method's
*right* is the access that it requires.
"""

"""The `garbagetruck` command line. It calls the cluster's API through the Python client, and it starts nodes.

An *invocation* holds the values of the shared flags for one run of a command. A record's *shape* says how its JSON
differs from its fields.
"""

"""Cluster membership: this node's identity, the members' addresses, and the adding and removing of members.

*Enrolment* is a node's registering of its own member record.
"""

"""The write path of a node, from the leader's commit queue to the applied entry, and the leader's other duties.

A *probe* is a test along the path of a renewal, whose success lets cluster time advance (`clock`).
"""

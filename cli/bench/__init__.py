"""Implements `garbagetruck bench`: the workloads, the clusters that they run against, and the resulting statistics."""

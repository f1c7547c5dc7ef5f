"""Implements `resource import`, which takes a lease on each existing file or object that a listing names."""

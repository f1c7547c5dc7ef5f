"""Runs the services and a cluster, plays their customers, kills processes, and checks the result from outside."""

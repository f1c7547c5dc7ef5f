"""Disaster recovery: restores a cluster from a node's data folder or from the backup in the storage."""

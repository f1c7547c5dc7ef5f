"""Disaster recovery: reads a data folder or the storage, and begins the cluster's next incarnation from it."""

"""Backs up the cluster's state outside the nodes (`archiving`), and restores a cluster from a backup (`recovery`)."""

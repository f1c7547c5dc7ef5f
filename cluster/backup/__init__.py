"""Copies of the state outside the nodes: `archiving` writes them, and `recovery` restores a cluster from them."""

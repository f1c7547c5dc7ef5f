"""The write path of a node, from the leader's commit queue to the applied entry, and the leader's other duties."""

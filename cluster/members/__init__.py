"""Who belongs to the cluster: this node's identity, the members' addresses, and changes of the membership."""

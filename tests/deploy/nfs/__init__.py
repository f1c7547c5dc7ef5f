"""A real NFS server and its clients, in a User Mode Linux guest. It needs root, but neither KVM nor a network."""

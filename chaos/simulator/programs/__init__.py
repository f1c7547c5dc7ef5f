"""Small simulated programs that use the real Python client, to check what an application sees (I14, I15)."""

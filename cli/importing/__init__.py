"""The work behind `resource import`: checks the lines of a listing, and registers them with the cluster."""

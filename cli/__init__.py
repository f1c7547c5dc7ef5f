"""The `garbagetruck` command line. It calls the cluster's API through the Python client, and it starts nodes."""

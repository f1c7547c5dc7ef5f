"""Small utilities and shared constants that every layer may import. They do not depend on the cluster or its API."""

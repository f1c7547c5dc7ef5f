"""Small tools that every layer may use. They know nothing of leases, the cluster or its API."""

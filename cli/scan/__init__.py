"""`garbagetruck scan`: compares a store with the cluster and with the application's references. It deletes nothing."""

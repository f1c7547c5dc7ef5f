"""The application's view: small programs on the real Python client, against simulated nodes (I14, I15)."""

"""The clients of a chaos run, which acquire, renew, release and abandon leases, and write the leased files."""

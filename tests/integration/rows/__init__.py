"""The statements with which a node asks an application's database about its files, on a real PostgreSQL."""

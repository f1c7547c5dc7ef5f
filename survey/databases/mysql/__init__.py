"""Reads one database of a MySQL or MariaDB server."""

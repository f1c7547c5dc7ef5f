"""A photo service whose rows hold its files: `make photos`. See examples/photos/README.md.

The application is `app.py`, `schema.sql` and `handlers.toml`. It knows nothing of `harness`, which starts the servers,
plays a customer, and checks the bucket and the table from outside.
"""

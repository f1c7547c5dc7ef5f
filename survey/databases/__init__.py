"""Reads the text of an application's database. Each kind of database is one reader of `interface.Database`."""

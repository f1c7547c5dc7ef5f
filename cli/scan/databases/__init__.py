"""`scan --database`: compares a folder or a bucket with the application's databases, which it only reads.

The survey's first look decides which files the rows name or mention. This package sorts the files into the classes of
the report, and prints it. Nothing here needs a cluster, or imports the client.
"""

"""The immutable records that the client's calls take and return.

The modules `leases`, `overview`, `history`, `story` and `erasure` define the records. `translate` converts between
records and protobuf messages, and `cleanup_text` parses and formats a cleanup as a string.
"""

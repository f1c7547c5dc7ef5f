"""The flags that several commands share, and the parsers for their values."""

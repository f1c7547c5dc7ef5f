"""The doubts that delay a cleanup."""

"""`ErasureService`: finds the thing that a caller wants erased, marks it, and tells how far its erasure has come."""

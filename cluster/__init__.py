"""One cluster node: the replicated state machine, and the code that writes to it, serves it and monitors it."""

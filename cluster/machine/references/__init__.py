"""Places whose files rows hold."""

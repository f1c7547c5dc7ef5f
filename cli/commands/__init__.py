"""One module for each command or group. It declares the flags, calls the work, and prints the result."""

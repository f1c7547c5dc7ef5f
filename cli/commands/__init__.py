"""One module for each command or group of commands. Each declares the flags, runs the command and prints the result."""

"""Runs one node as a process: builds its components from the settings, starts and stops them, and checks its health."""

"""One node as a process: builds its parts from its settings, starts and stops them, and watches its health."""

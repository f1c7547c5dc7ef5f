"""Files that rows hold, on three real nodes and a real PostgreSQL. Only rows and files give the verdict."""

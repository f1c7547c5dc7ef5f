"""Files that rows hold, on real nodes and a real PostgreSQL. Only rows and files give the verdict."""

"""The migration of references, its triggers and its verification, on a real PostgreSQL."""

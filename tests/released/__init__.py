"""What any release stored still opens, and what the last one offered still works."""

"""What commands print: tables, JSON, errors, and the commands that they advise."""

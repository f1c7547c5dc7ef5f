"""What the API does in places, whose files are held by the rows of databases (I19).

- For programs: `entry` and `folders` refuse what a place does not admit. `readers`, `acquires`, `reader_limits` and
  `holds` protect single files, which `row_files` recognizes.
- For operators: `report`, `surveys` and `preview` tell of places, and `rows` of one file. They act through
  `approvals` and `erasures`.

Only `erasures` asks a database. Everything else knows the rows as the last survey has found them.
"""

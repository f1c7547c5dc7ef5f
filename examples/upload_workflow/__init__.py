"""An upload workflow of three services, on real files: `make demo`. See examples/upload_workflow/README.md.

- `upload_service` stores a picture, has it indexed, and gives the customer a ticket for it.
- `processing_service` uses the picture, makes a thumbnail, and holds both while the customer edits.
- `index_service` keeps a row for each picture in SQLite, and deletes it when the cluster asks.

The services know nothing of `harness`, which runs them, kills one, and checks the files from outside.
"""

"""An upload workflow of three services, on real files: `make demo`. See docs/demo.md.

- `upload_service` leases a picture, stores it, has it indexed, and hands it over.
- `processing_service` takes its own leases, makes a thumbnail, and holds both while the customer edits.
- `index_service` keeps a row for each picture in SQLite, and deletes it when the cluster asks.

The services know nothing of `harness`, which runs them, kills one, and checks the files from outside.
"""

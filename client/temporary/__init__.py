"""The implementation of `temp_dir`, `temp_file`, `use` and `take_over`, which turn paths and URLs into leases.

In this package, a *block* is one `with` statement of these functions, and a *thing* is the file, folder, object or
prefix that it protects. A *root* is a folder or bucket in which the cluster deletes things. A *place* is a thing's
location, given as a root and a path within that root.

- `functions` defines the four public functions, and `blocks` the context managers that they return.
- `leasing` makes the requests to the cluster, and `places` examines and creates local files and folders.
- `calls` records the methods that the program calls on a block.
- `keep_as` has the steps of that method, and `results` has its file operations.
- `fallback_things` has the things of blocks with `fallback=True`, and `buffers` flushes open files for `hand_over`.

tests/end_to_end/table/model.py is the specification of both the Python and the Node.js client.
"""

from garbagetruck.client.temporary.functions import TTL_S_DEFAULT, TemporaryCalls

__all__ = ["TTL_S_DEFAULT", "TemporaryCalls"]

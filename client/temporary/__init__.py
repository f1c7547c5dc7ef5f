"""Decides what `temp_dir`, `temp_file` and `use` lease, and when those leases end.

When a thing's last lease ends, the cluster deletes it. So a block protects its thing before the program sees it, and
until the program has left the block (I15).

Terms:

- A *block* is one `with` statement of these functions, and its *thing* is the file, folder, object or prefix that it
  protects.
- A *root* is a folder or bucket in which the cluster deletes things. A *place* is a thing's location, given as a root
  and a path within that root.
- A *fallback thing* is the thing of a block with `fallback=True`, whether it is leased or has fallen back.

`functions` has the three public functions, and `blocks` the context managers that they return. These pass each step to
the module with its rule, together with the block's `BlockState`:

- A block begins in `entering`, which runs `creating` for `temp_dir` and `temp_file`, or `using` for `use`.
- The program's calls are in `keep`, `keep_as`, `hand_over` and `end_ticket`.
- A block ends in `ending`.
- `leases_and_locks` takes and releases the lease and the file lock, in the right order.
- `reading` takes the lease that makes an erasure of a permanent thing wait.
- `fallback` has what a block does differently with a fallback thing, and `scratch` how it makes one without a call.

The rules build on these modules:

- `state` has the `BlockState`, in which `calls` records the program's calls.
- `running` lets the same steps serve `with` and `async with`.
- `leasing` makes the requests to the cluster, and opens the sessions.
- `fallback_things` counts the users of each fallback thing, and deletes those without a lease of their own.
- `scratch_folders` keeps the leased folders that fallback things share.
- `places` examines, creates and locks local files and folders, and `results` has the file operations of `keep_as`.
- `links` checks a thing before it outlives its block, and `open_files` flushes and syncs it.

tests/end_to_end/table/model.py is the specification of both the Python and the Node.js client.
"""

from garbagetruck.client.temporary.functions import TTL_S_DEFAULT, TemporaryCalls

__all__ = ["TTL_S_DEFAULT", "TemporaryCalls"]

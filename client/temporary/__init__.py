"""`temp_dir`, `temp_file`, `use` and `take_over`: leases for programs that know only paths and URLs.

`functions` has those four. The nodes decide what to lease (`leasing`), `places` looks at this machine's folders, and
`blocks` puts both together. `calls` says what a block's calls mean for its end. `keep_as` has the steps of that method,
and `results` its work on the disk. `scratch` has the things of blocks with `fallback`.

tests/end_to_end/table/model.py is the specification of both clients.
"""

from garbagetruck.client.temporary.functions import TTL_S_DEFAULT, TemporaryCalls

__all__ = ["TTL_S_DEFAULT", "TemporaryCalls"]

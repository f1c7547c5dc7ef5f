"""The immutable records that the client's calls take and return.

The package exports the records of the `leases` module, such as `Cleanup`. The modules `overview`, `history`, `story`
and `erasure` define the other records. `translate` converts between records and protobuf messages, and `cleanup_text`
parses and formats a cleanup as a string.
"""

from garbagetruck.client.records.leases import *  # noqa: F403  # Earlier releases and their pickles use this path.

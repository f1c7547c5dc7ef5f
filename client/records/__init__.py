"""The immutable records that calls take and return. The package offers those of `leases`, such as `Cleanup`.

`overview`, `history` and `story` have the others. `translate` converts messages, and `cleanup_text` reads a text.
"""

from garbagetruck.client.records.leases import *  # noqa: F403  # releases had all of its names here, and so do pickles

"""FORMAT: what the records of all subjects share: keys, labels, and the layout of a fencing token."""

ResourceKey = tuple[str, str]
"""The key of a resource: (namespace, resource name)."""

HolderKey = tuple[str, str]
"""The key of a holder: (namespace, holder name)."""

Labels = tuple[tuple[str, str], ...]
"""Labels as sorted (key, value) pairs, with unique keys."""

TOKEN_COUNTER_BITS = 40
"""How many low bits of a fencing token hold the counter.

The higher bits hold the cluster's incarnation number, which each restore raises.
"""
TOKEN_LIMIT = 1 << 53
INCARNATION_MAX = (TOKEN_LIMIT >> TOKEN_COUNTER_BITS) - 1

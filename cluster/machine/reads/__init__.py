"""Read-only queries."""

from garbagetruck.cluster.machine.reads.expectations import copy_as_if_released
from garbagetruck.cluster.machine.reads.queries import (
    HOLDER_SAMPLE_MAX,
    SCANNED_ROWS_MAX,
    EventsGone,
    Holdings,
    LeaseFilter,
    NamespaceUsage,
    Page,
    Queries,
    ResourceFilter,
    Story,
    Summary,
    normalise_for_search,
    round_robin,
)

__all__ = [
    "EventsGone",
    "HOLDER_SAMPLE_MAX",
    "Holdings",
    "LeaseFilter",
    "NamespaceUsage",
    "Page",
    "Queries",
    "ResourceFilter",
    "SCANNED_ROWS_MAX",
    "Story",
    "Summary",
    "copy_as_if_released",
    "normalise_for_search",
    "round_robin",
]

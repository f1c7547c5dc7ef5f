"""Read-only queries."""

from garbagetruck.cluster.machine.reads.events import EventsGone
from garbagetruck.cluster.machine.reads.expectations import copy_as_if_released
from garbagetruck.cluster.machine.reads.lease_lists import HOLDER_SAMPLE_MAX, LeaseFilter
from garbagetruck.cluster.machine.reads.pages import SCANNED_ROWS_MAX, Page
from garbagetruck.cluster.machine.reads.queries import Queries
from garbagetruck.cluster.machine.reads.resource_lists import ResourceFilter, normalise_for_search
from garbagetruck.cluster.machine.reads.stories import Story
from garbagetruck.cluster.machine.reads.totals import Holdings, NamespaceUsage, Summary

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
]

"""Answers the node's questions about the state. Nothing here has an effect on a digest or an outcome.

A question about the rules of one folder is answered in that folder's `queries.py`. This folder has the questions that
read across folders, and `Queries`, which combines all of them.

Most lists are in order of creation, and are paginated with `after`: the token or generation of the last item already
seen. A `clock_ms` parameter is the cluster time from which remaining times are computed. It may be ahead of the state's
own clock.

Files:
- Lists, in `pages`: `lease_lists`, `resource_lists`, `events` and `deletions`.
- One resource: `stories` for its past, and `expectations` for its end.
- For `status` and the metrics: `totals` and `lateness`.
- The cluster itself: `members`, `settings` and `clock`.
"""

from garbagetruck.cluster.machine.reads.events import EventsGone
from garbagetruck.cluster.machine.reads.expectations import copy_as_if_released
from garbagetruck.cluster.machine.reads.lease_lists import HOLDER_SAMPLE_MAX, LeaseFilter
from garbagetruck.cluster.machine.reads.pages import SCANNED_ROWS_MAX, Page
from garbagetruck.cluster.machine.reads.queries import Queries
from garbagetruck.cluster.machine.reads.resource_lists import ResourceFilter, SearchText, normalise_for_search
from garbagetruck.cluster.machine.reads.stories import Story
from garbagetruck.cluster.machine.reads.totals import Holdings, NamespaceUsage, Summary

__all__ = [
    # The node asks.
    "Queries",
    # It asks for a list.
    "Page",
    "LeaseFilter",
    "ResourceFilter",
    "SearchText",
    "EventsGone",
    "normalise_for_search",
    "HOLDER_SAMPLE_MAX",
    "SCANNED_ROWS_MAX",
    # It asks about one resource.
    "Story",
    "copy_as_if_released",
    # It asks for counts.
    "Holdings",
    "NamespaceUsage",
    "Summary",
]

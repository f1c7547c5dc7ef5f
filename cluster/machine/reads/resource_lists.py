"""The lists of resources and cleanups, and the search in them."""

import heapq
import unicodedata
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass

from garbagetruck.base.targets import normalize_for_search
from garbagetruck.cluster.machine import leasing
from garbagetruck.cluster.machine.reads import pages
from garbagetruck.cluster.machine.reads.pages import Page
from garbagetruck.cluster.machine.records import Labels, Resource, ResourceState
from garbagetruck.cluster.machine.records.outcomes import LeaseView
from garbagetruck.cluster.machine.state.reader import StateReader

PARTS_PER_ROW = 4
"""How many leases, labels and targets a search can read for the cost of one row of `pages.SCANNED_ROWS_MAX`."""
LEASES_LISTED_MAX = 3
"""The most leases that are shown with each resource in a list."""
CLEANUP_STATES = (ResourceState.DUE, ResourceState.CLAIMED, ResourceState.DEAD_LETTER)


class SearchText:
    """The text of a search, prepared for comparing it with many resources.

    `in_target` is the text as it would occur in a target. `targets` are those that it means without occurring in them.
    """

    def __init__(self, text: str, in_target: str, targets: Iterable[str]) -> None:
        self._text = normalise_for_search(text)
        self._in_target = _normalise_target(in_target)
        self._targets = frozenset(map(_normalise_target, targets))

    def is_in(self, parts: Iterable[str]) -> bool:
        # The API rejects newlines in the text, so no match spans two parts.
        return self._text in normalise_for_search("\n".join(parts))

    def means(self, target: str) -> bool:
        plain = _normalise_target(target)
        return self._in_target in plain or plain in self._targets


@dataclass(frozen=True, slots=True)
class ResourceFilter:
    namespace: str
    states: Collection[ResourceState] = ()
    prefix: str = ""
    labels: Labels = ()


class ResourceLists(StateReader):
    """Lists and searches resources."""

    def resources(
        self, wanted: ResourceFilter, after: int, limit: int, matches: Callable[[Resource], bool] = lambda _: True
    ) -> Page[Resource]:
        """Return a page of the resources that satisfy both `wanted` and `matches`."""
        states = wanted.states or tuple(ResourceState)
        return self.cleanups(wanted.namespace, states, after, limit, matches, wanted.prefix, labels=wanted.labels)

    def cleanups(
        self,
        namespace: str | None,
        states: Collection[ResourceState] | None,
        after: int,
        limit: int,
        matches: Callable[[Resource], bool] = bool,
        prefix: str = "",
        *,
        labels: Labels = (),
    ) -> Page[Resource]:
        """Return a page of the resources that are in one of `states`: by default due, claimed, or a dead letter.

        If `namespace` is None, list the resources of all namespaces.
        """
        wanted = set(states or CLEANUP_STATES)

        def resource_if_matching(each: Resource | None) -> Resource | None:
            if each is None or each.state not in wanted or not each.name.startswith(prefix):
                return None
            return each if _has_labels(each.labels, labels) and matches(each) else None

        candidates = self._resource_candidates(namespace, wanted, prefix, after)
        return pages.build_page(
            self._state.resources.iter_by_generations(candidates, prefix, labels), resource_if_matching, after, limit
        )

    def search(
        self, wanted: ResourceFilter, text: SearchText, after: int, limit: int, matches: Callable[[Resource], bool]
    ) -> tuple[Page[Resource], int]:
        """Return a page of the resources that contain `text`, and the number of resources that were compared with it.

        The text is searched for in the name, the labels, the holders and all targets of each resource that satisfies
        `wanted` and `matches`.
        """
        get_by_generation = self._state.resources.get_by_generation
        leases = self._state.leases.rows
        states = set(wanted.states or ResourceState)
        found: list[Resource] = []
        parts_left = pages.SCANNED_ROWS_MAX * PARTS_PER_ROW
        compared = 0
        for generation in self._resource_candidates(wanted.namespace, states, wanted.prefix, after):
            if parts_left <= 0:
                return Page(tuple(found), after), compared
            each = get_by_generation(generation)
            parts_left -= PARTS_PER_ROW + len(each.leases) + len(each.labels) + len(each.cleanups)
            fits = each.state in states and each.name.startswith(wanted.prefix)
            if fits and _has_labels(each.labels, wanted.labels) and matches(each):
                parts = [each.name, *map("=".join, each.labels), *[leases[key].holder for key in each.leases]]
                if text.is_in(parts) or any(text.means(cleanup.target) for cleanup in each.cleanups):
                    if len(found) == limit:
                        return Page(tuple(found), after), compared
                    found.append(each)
                compared += 1
            after = generation
        return Page(tuple(found), 0), compared

    def sample_leases(self, resource: Resource, text: str, clock_ms: int) -> list[LeaseView]:
        """Return up to `LEASES_LISTED_MAX` of the resource's leases, preferring those whose holder contains `text`."""
        state = self._state
        text = normalise_for_search(text)
        lease_ids = resource.leases if text else resource.leases[:LEASES_LISTED_MAX]
        leases = [state.leases.rows[key] for key in lease_ids]
        leases.sort(key=lambda each: text not in normalise_for_search(each.holder))
        return [leasing.view_lease(state, each, clock_ms) for each in leases[:LEASES_LISTED_MAX]]

    def _resource_candidates(
        self, namespace: str | None, states: Collection[ResourceState], prefix: str, after: int
    ) -> Iterable[int]:
        """Return the generations above `after` of the resources that may match, in ascending order.

        They normally come from the index by state. The index by name prefix is used instead if it has fewer results,
        and only a small number of them, because its results have to be sorted.
        """
        index = self._state.generations
        if namespace is None:
            keys = [key for key in index.counts if key[1] in states]
        else:
            keys = [(namespace, each) for each in states]
            count_in_states = sum(index.counts.get(key, 0) for key in keys)
            if prefix:
                count_max = min(pages.SCANNED_ROWS_MAX, count_in_states)
                matching = self._state.resources.find_generations_by_prefix(namespace, prefix, count_max)
                if matching is not None:
                    return sorted(each for each in matching if each > after)
        return heapq.merge(*(index.after(key, after) for key in keys))


def normalise_for_search(text: str) -> str:
    """Return `text` normalised for searching, so that case and Unicode form make no difference."""
    return text.lower() if text.isascii() else unicodedata.normalize("NFKC", text).casefold()


def _normalise_target(target: str) -> str:
    return normalise_for_search(normalize_for_search(target))


def _has_labels(labels: Labels, wanted: Labels) -> bool:
    return not wanted or all(pair in labels for pair in wanted)

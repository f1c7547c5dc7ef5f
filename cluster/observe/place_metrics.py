"""The metrics of the places whose files rows hold. Their labels are the handler and the name of a declaration.

Invariant: only the leader reports gauges, so that a node which has lost the lead leaves nothing stale behind.
"""

from collections.abc import Callable, Iterator, Mapping
from operator import attrgetter

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from garbagetruck.base.references import GROUPS, PlaceFacts, Standing, Summary
from garbagetruck.base.units import MS_PER_S
from garbagetruck.cluster.status import NodeRole, NodeStatus

LABELS = ("handler", "place")

Key = tuple[str, str]


def collect_place_metrics(status: NodeStatus) -> Iterator[Metric]:
    # A declaration whose `place` was changed has two places until `handler accept`. The declared one comes last.
    places = {(each.handler, each.name): each for each in sorted(status.places, key=attrgetter("is_declared"))}
    on_leader = places if status.role is NodeRole.LEADER else {}
    blocked = {(each.handler, each.name) for each in status.places if each.is_blocked}
    yield _build_gauge(
        "blocked",
        "whether nothing is deleted there, for a reason that `status` gives. That includes a place whose first survey is"
        " not complete, or whose next one is long overdue",
        {key: key in blocked for key in on_leader},
    )
    yield _build_gauge(
        "values_awaiting_approval",
        "the files, and the values without a file, that wait for `handler approve`",
        {key: _count_awaiting_approval(each) for key, each in on_leader.items()},
    )
    yield from _collect_survey_metrics({key: each.summary for key, each in on_leader.items() if each.summary}, status)
    for name, documentation in (
        ("files_held", "Due cleanups that this node ended because rows hold their files"),
        ("files_handed_over", "Files without rows that this node made orphans"),
        ("files_brought_back", "Deleted files that this node brought back because a row names them again"),
    ):
        counter = CounterMetricFamily(
            f"garbagetruck_place_{name}", f"{documentation}, by handler and place.", labels=LABELS
        )
        for key, place in places.items():
            counter.add_metric(key, getattr(place, name))
        yield counter


def _collect_survey_metrics(summaries: Mapping[Key, Summary], status: NodeStatus) -> Iterator[Metric]:
    def build(name: str, documentation: str, read: Callable[[Summary], float]) -> Metric:
        return _build_gauge(name, documentation, {key: read(each) for key, each in summaries.items()})

    yield build(
        "survey_age_seconds",
        "the cluster time since the last complete survey ended",
        lambda each: max(0, status.clock_ms - each.ended_ms) / MS_PER_S,
    )
    yield build("survey_duration_seconds", "how long that survey took", lambda each: each.took_ms / MS_PER_S)
    yield build("missing_values", "the values in the declared columns that name no file", attrgetter("missing"))
    yield build("entries", "the files that wait to go", lambda each: each.add_up(*GROUPS["waiting"]).files)
    for name, field in (("files", "files"), ("bytes", "size_bytes")):
        documentation = f"On the leader, by handler, place and state ({', '.join(GROUPS)}): the {name} at that survey."
        gauge = GaugeMetricFamily(f"garbagetruck_place_{name}", documentation, labels=(*LABELS, "state"))
        for key, summary in summaries.items():
            for state, standings in GROUPS.items():
                gauge.add_metric((*key, state), getattr(summary.add_up(*standings), field))
        yield gauge


def _count_awaiting_approval(place: PlaceFacts) -> int:
    summary = place.summary
    if summary is None or not place.awaits_approval:
        return 0
    missing = summary.missing if summary.has_more_missing else 0
    return summary.add_up(Standing.EXCESS, Standing.WANTED_BACK).files + missing


def _build_gauge(name: str, documentation: str, values: Mapping[Key, float]) -> Metric:
    documentation = f"On the leader, by handler and place: {documentation}."
    gauge = GaugeMetricFamily(f"garbagetruck_place_{name}", documentation, labels=LABELS)
    for key, value in values.items():
        gauge.add_metric(key, value)
    return gauge

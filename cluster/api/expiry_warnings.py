"""Builds the status warnings about expiring certificates and tokens. `access/expiry.py` rates their urgency."""

from collections.abc import Iterable, Iterator

from garbagetruck.base.durations import format_remaining
from garbagetruck.cluster.access.expiry import Urgency
from garbagetruck.cluster.notices import Critical
from garbagetruck.cluster.status import NodeStatus


def expiry_warnings(statuses: Iterable[NodeStatus], now_ms: int) -> Iterator[str]:
    """Yield a warning for each credential that must be replaced, naming the nodes that report it."""
    nodes: dict[tuple[int, str, Urgency], list[str]] = {}
    for status in statuses:
        if status.access is None:
            continue
        for name, validity in status.access.validities():
            urgency = validity.urgency(now_ms)
            if urgency is not Urgency.NONE:
                nodes.setdefault((validity.expires_ms - now_ms, name, urgency), []).append(status.node_id)
    for (left_ms, name, urgency), ids in sorted(nodes.items()):
        state = f"expires in {format_remaining(left_ms)}" if left_ms > 0 else "has expired"
        when = "soon" if urgency is Urgency.SOON else "now"
        text = f"{name} {state} ({', '.join(sorted(ids))}); replace it {when}"
        yield Critical(text) if urgency is Urgency.CRITICAL else text

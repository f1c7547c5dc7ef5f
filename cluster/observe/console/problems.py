"""Turns the warnings, notices and overdue rows of the cluster's status into what the console's pages show.

A reason's title and remedy come from its row in `base/waits.py`, and its severity from the API, as in `status`. This
module adds only the links. A reason that it does not name links to the cleanups that are due.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from garbagetruck.base.commands import PROGRAM, decode_words, format_words
from garbagetruck.base.waits import EndedBy, Wait, advise, get_row
from garbagetruck.cluster.observe.console.rendering import LEVELS, build_resource_url, build_url

OVERDUE_MS_MIN = 60_000
"""How long a cleanup must have been due before the console shows it as overdue. Shorter delays are normal."""
ALSO_WARNINGS = (Wait.UNKNOWN_HANDLER, Wait.HANDLER_DISABLED)
"""The kinds of cleanup notice that the cluster's status also reports as warnings."""
ACTIONS = frozendict(
    {
        Wait.PAUSED: ("resume", "Resume…"),
        Wait.BREAKER: ("close-breaker", "Close the breaker…"),
        Wait.BRAKE: ("release-brake", "Release the brake…"),
        Wait.FLEET_BRAKE: ("release-brake", "Release the brake…"),
    }
)
"""The console's action that does what a notice's command does, and the label of its button."""
VIEWS: frozendict[str, str] = frozendict(
    {
        Wait.DEAD_LETTER: "dead letter",
        Wait.CLAIM: "claimed",
        Wait.BACKOFF: "failed",
        Wait.CONTAINS_KEPT: "orphaned",
        Wait.SWEEP: "orphaned",
        Wait.HOLD: "",
        Wait.HOLDER_REFUSED: "",
    }
)
"""The tab of the cleanups page for a reason. A held resource can be in any state, so it is on the overview."""


class Problem(NamedTuple):
    """A warning or notice that a page shows, with a link to more details or to the action that resolves it."""

    level: str
    """The CSS class for the problem's severity: one of the values of `LEVELS`."""
    title: str
    description: str
    link: str
    label: str
    advice: str = ""
    """What to do about the problem, or what it means for the user's data."""
    kind: str = ""
    commands: tuple[tuple[str, str], ...] = ()
    """The advised commands, each after the words that introduce it."""


class Overdue(NamedTuple):
    """How long the oldest late cleanup has been due, for one namespace and one reason for waiting."""

    level: str
    namespace: str
    title: str
    age_ms: int
    link: str


def list_all_problems(status: Any) -> list[Problem]:
    """Return the cluster's warnings and cleanup notices from a `ClusterStatus`, the most severe first."""
    notices = [each for each in list_cleanup_problems(status.cleanup) if each.kind not in ALSO_WARNINGS]
    noticed = {each.description for each in notices}
    warnings = [each for each in list_cluster_problems(status) if each.description not in noticed]
    return sorted(warnings + notices, key=severity_sort_key)


def list_cluster_problems(status: Any) -> list[Problem]:
    """Return the warnings in a `ClusterStatus` as problems, the most severe first."""
    title = "The cluster needs attention" if status.leader_id else "The cluster has no leader"
    levels = {each: "bad" if each in status.critical_warnings else "warn" for each in status.warnings}
    found = []
    for text, level in levels.items():
        advice = status.warning_advice.get(text)
        commands = (("In full:", _format_command(advice)),) if advice else ()
        found.append(Problem(level, title, text, "/cluster", "Show the cluster", commands=commands))
    return sorted(found, key=severity_sort_key)


def list_cleanup_problems(status: Any, namespace: str = "") -> list[Problem]:
    """Return the notices in a `CleanupStatus` as problems, the most severe first.

    If `namespace` is given, skip the notices that concern other namespaces.
    """
    found = []
    for each in (*status.held_back, *status.finds_nothing):
        if namespace and each.namespace not in ("", namespace):
            continue
        title = get_row(each.kind).title.capitalize()
        link, label = _build_button(each)
        remedy = advise(each.kind, each.severity)
        commands = tuple(_iter_notice_commands(each))
        found.append(Problem(get_level(each), title, each.description, link, label, remedy, each.kind, commands))
    return sorted(found, key=severity_sort_key)


def _build_button(notice: Any) -> tuple[str, str]:
    """Return the URL and the label of the action that ends a notice's wait, or else of the page with its details."""
    if notice.kind in ACTIONS and notice.go_on:
        action, label = ACTIONS[notice.kind]
        return build_url(f"/do/{action}", ns=notice.namespace, handler=notice.handler), label
    if notice.kind == Wait.SILENT and notice.go_on:
        words = decode_words(notice.go_on)
        session_ids = " ".join(words[words.index("-n") + 2 :])
        return build_url("/do/close-silent", ns=notice.namespace, sessions=session_ids), "End the wait…"
    if notice.handler or get_row(notice.kind).ended_by is EndedBy.HANDLER:
        return build_url("/handlers", name=notice.handler), "Show the handler"
    if notice.kind == Wait.ERASURE:
        return _build_erasure_button(notice)
    if notice.kind == "finds_nothing":
        return build_url("/history", ns=notice.namespace), "Show the targets"
    return _build_waiting_cleanups_url(notice.namespace, notice.kind), "Show the cleanups"


def _build_erasure_button(notice: Any) -> tuple[str, str]:
    """Return the URL and the label that lead to the oldest erasure of a notice, if the visitor may see its name."""
    words = decode_words(notice.look)
    if "explain" in words[:2]:
        return build_resource_url(notice.namespace, words[-1]), "Show the oldest"
    return _build_waiting_cleanups_url(notice.namespace, notice.kind), "Show the resources"


def _iter_notice_commands(notice: Any) -> Iterator[tuple[str, str]]:
    """Yield the commands that a page shows with a notice, each after the words that introduce it."""
    if notice.keep_all:
        yield "To keep them all, run", notice.keep_all
    if notice.go_on:
        yield "To end the wait, run", _format_command(notice.go_on)


def _format_command(field: str) -> str:
    return format_words((PROGRAM, *decode_words(field)))


def list_overdue_cleanups(status: Any, namespace: str = "") -> list[Overdue]:
    """Return the cleanups in a `CleanupStatus` that have been due for too long, the worst first.

    Each row gives the age of the oldest cleanup for one namespace and one reason for waiting. If `namespace` is given,
    only its rows are returned.
    """
    return [
        Overdue(
            get_level(each),
            each.namespace,
            get_row(each.reason).title,
            each.age_ms,
            _build_waiting_cleanups_url(each.namespace, each.reason),
        )
        for each in status.overdue
        if each.age_ms >= OVERDUE_MS_MIN and namespace in ("", each.namespace)
    ]


def _build_waiting_cleanups_url(namespace: str, reason: str) -> str:
    """Return the URL of the page that lists the cleanups waiting for this reason."""
    if reason == Wait.ERASURE:  # A resource that is being erased may still be in use, and then has no cleanup yet.
        return build_url("/resources", ns=namespace)
    return build_url("/cleanups", ns=namespace, view=VIEWS.get(reason, "due"))


def get_level(notice: Any) -> str:
    """Return the CSS class for the severity that the API gave to a notice or an overdue cleanup.

    Using the API's severity keeps the console consistent with `garbagetruck status` and the alerts.
    """
    return LEVELS.get(notice.severity, "warn")


def severity_sort_key(each: Problem | Overdue) -> int:
    """Return a sort key that puts the most severe problems first."""
    return list(LEVELS.values()).index(each.level)

"""The refusals that the rules of several folders give."""

from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.machine.state import State

BEING_CLEANED_RETRY_MS_MIN = 100
"""The minimum retry delay for a caller that waits for a cleanup to end, even if the cleanup is past its deadline."""


def resource_not_found(namespace: str, resource: str) -> Refused:
    """Return the refusal for a resource that does not exist."""
    return Refused(Reason.RESOURCE_NOT_FOUND, f"no resource {resource!r} in namespace {namespace!r}", "resource")


def namespace_not_found(name: str) -> Refused:
    """Return the refusal for a namespace that does not exist."""
    return Refused(
        Reason.NAMESPACE_NOT_FOUND,
        f"no namespace {name!r}; create it with `namespace set`",
        "namespace",
        metadata=(("namespace", name), ("advice", "namespace set")),
    )


def advice_to_raise_limit(state: State) -> str:
    """Return the advice on how to raise a cluster-wide limit, or "" if the cluster's version cannot change limits."""
    return "raise it with `namespace limits`" if state.features.settable_limits else ""

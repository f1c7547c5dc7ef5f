"""The typed reasons of the warnings in a cluster's status. Programs read these, and people read the sentences."""

from dataclasses import dataclass
from enum import StrEnum


class WarningReason(StrEnum):
    """Why there is a warning. The API sends these values, and a newer node may send others."""

    NODE_UNREACHABLE = "node_unreachable"
    HANDLER_DISABLED = "handler_disabled"
    """A handler is disabled, for none of the next four reasons."""
    ROOT_NOT_WRITABLE = "root_not_writable"
    ROOT_NOT_MARKED = "root_not_marked"
    """The root is empty, and this node has to wait for another node's marker."""
    ROOT_LOCKED = "root_locked"
    """A stopped or dead node holds the root's lock. Every other leader would meet that, too."""
    STORE_CHANGED = "store_changed"
    """All voters see another store than the recorded one."""
    HANDLERS_NOT_TAKEN = "handlers_not_taken"
    """The node has refused a change of its handlers, and will try it again."""
    HANDLER_IN_USE = "handler_in_use"
    """The node has refused a change of a handler, because resources need it as it is."""
    GRANTS_NOT_TAKEN = "grants_not_taken"
    TLS_NOT_TAKEN = "tls_not_taken"
    ROOT_REUSED = "root_reused"
    CANNOT_RESTART = "cannot_restart"
    """The node runs, but with its present files it could not start again, rejoin or serve clients."""
    OTHER = "other"


@dataclass(frozen=True, slots=True)
class WarningDetail:
    """One warning of a cluster's status, with what a program needs to act on it."""

    node_id: str
    """The node that has the problem. Empty for the reasons "root_reused" and "other"."""
    reason: str
    """A value of `WarningReason`."""
    warning: str


class _TaggedText(str):
    __slots__ = ("reason",)
    reason: WarningReason


def with_reason(text: str, reason: WarningReason | None) -> str:
    """Tag a sentence with its reason, which then travels with it from a handler to the node's status."""
    if reason is None:
        return text
    tagged = _TaggedText(text)
    tagged.reason = reason
    return tagged


def reason_of(problem: object) -> WarningReason | None:
    """The reason of a tagged sentence, or of an exception that was raised with one."""
    if isinstance(problem, Exception) and problem.args:
        problem = problem.args[0]
    return problem.reason if isinstance(problem, _TaggedText) else None

"""Turns a failed API call into an error message and an exit code.

A message states the problem and the remedy. It refers to command-line flags instead of the API's field names.
"""

import dataclasses
import re
from collections.abc import Mapping

from garbagetruck.base.commands import shell_quote
from garbagetruck.base.durations import format_duration, format_remaining
from garbagetruck.base.namespace_settings import SETTINGS
from garbagetruck.cli.arguments.flags import DEFAULT_ENDPOINTS, TOKEN_VARIABLE, Invocation
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.advice import append_commands, format_advised_command, format_inline_command
from garbagetruck.client import errors

# -- Exit codes --------------------------------------------------------------------------------------------------------

_EXIT_CODES: tuple[tuple[type[errors.GarbageTruckError], Exit], ...] = (
    (errors.NotFound, Exit.NOT_FOUND),
    (errors.PermissionDenied, Exit.PERMISSION),
    (errors.Unauthenticated, Exit.PERMISSION),
    (errors.PreconditionFailed, Exit.PRECONDITION),
    (errors.LeaseLost, Exit.PRECONDITION),
    (errors.SessionLost, Exit.PRECONDITION),
    (errors.OutcomeUnknown, Exit.UNKNOWN),
    (errors.Unavailable, Exit.UNREACHABLE),
    (errors.DeadlineExceeded, Exit.UNKNOWN),
    (errors.GarbageTruckError, Exit.REFUSED),
)


def exit_code(error: errors.GarbageTruckError) -> Exit:
    """Return the exit code for an error.

    The first matching entry of `_EXIT_CODES` wins, and the last matches any error.
    """
    return next(code for kind, code in _EXIT_CODES if isinstance(error, kind))


# -- Error messages ----------------------------------------------------------------------------------------------------

FLAG_OF_FIELD = {
    "age_ms": "--keep",
    "cleanup.parameters": "--cleanup",
    "dir": "--dir",
    "duration_ms": "--for",
    "error_contains": "--error-contains",
    "force": "--force",
    "from_index": "--from",
    "generation": "--generation",
    "grace_ms": "--grace",
    "handler": "--handler",
    "history_mib_max": "--history-mib-max",
    "hold_id": "--hold-id",
    "holder": "--holder",
    "holders_min": "--holders-min",
    "holds_per_resource_max": "--holds-per-resource-max",
    "keeps_mib_max": "--keeps-mib-max",
    "labels": "--label",
    "lease_id": "ID",
    "lease_ids": "ID",
    "leases_per_resource_max": "--leases-per-resource-max",
    "member.api": "--api",
    "member.disk_id": "--disk-id",
    "member.http": "--http",
    "member.id": "ID",
    "member.peer": "--peer",
    "member.raft": "--raft",
    "member_id": "the node's id",
    "name_prefix": "--prefix",
    "namespace": "--namespace",
    "namespaces_max": "--namespaces-max",
    "outcomes": "--outcome",
    "orphaned_for_ms": "--older-than",
    "page_size": "--limit",
    "page_token": "--page-token",
    "place": "--dir",
    "reason": "--reason",
    "request_id": "--request-id",
    "resource": "RESOURCE",
    "revision": "--revision",
    "session_id": "ID",
    "share": "--share",
    "snapshot_id": "ID",
    "states": "--state",
    "target": "--target",
    "ttl_ms": "--ttl",
    "types": "--type",
    "unkeep": "--unkeep",
    "within_ms": "--within",
    **{each.name: each.flag for each in SETTINGS},
}
"""Maps the API's field names to the flags or arguments that error messages show instead."""

REMEDY_OF_REASON: Mapping[str, tuple[str, ...]] = {
    "LEASE_NOT_FOUND": ("{} shows the existing leases", "lease list"),
    "MEMBER_NOT_FOUND": ("{} shows the existing members", "member list"),
    "NAMESPACE_NOT_EMPTY": ("{} and {} show what is left", "resource list", "session list"),
    "NOT_PAUSED": ("{} shows what holds cleanups back, including cluster-wide pauses", "status"),
    "NO_LEADER": ("is a majority of the nodes up? Check with {}", "status"),
    "PERMISSION_DENIED": ("{} shows your grant", "access who"),
    "REQUEST_ID_REUSED": ("or leave --request-id out",),
    "RESOURCE_NOT_FOUND": ("{} shows the existing resources", "resource list"),
    "SESSION_NOT_FOUND": ("{} shows the existing sessions", "session list"),
    "SNAPSHOT_NOT_FOUND": ("{} shows the existing snapshots", "snapshot list"),
    "STORAGE_ABSENT": (
        "add a storage to the nodes' configuration, or start a trial cluster with `garbagetruck up --storage postgres`",
    ),
}
"""The advice that is appended to an error message, by the error's reason: a sentence, and the commands for its gaps."""
REMEDY_OF_RESOURCE = {"CLEANUP_NOT_FOUND": "shows who holds it", "HOLD_NOT_FOUND": "shows its holds"}
"""For errors whose hint suggests running `resource get`, the words that say what it shows, by error reason."""


def describe_error(error: errors.GarbageTruckError, invocation: Invocation, request_id: str) -> list[str]:
    """Return the lines of the error message for a failed call, one line for each problem.

    `request_id` is the id with which the call can safely be repeated, or "" if there is no single such id.
    """
    remedy = _suggest_remedy(error, invocation, request_id)
    suffix = f"; {remedy}" if remedy else ""
    if error.reason:
        suffix += f" [{error.reason}]"
    problems = [describe_invalid_field(each, error.metadata) for each in error.violations] or [error.message]
    if isinstance(error, errors.Unavailable) and not error.reason:
        where = (
            "To start a cluster on this machine, run `garbagetruck up`. To reach a cluster elsewhere, use --endpoints."
        )
        hint = [where] if invocation.endpoints == DEFAULT_ENDPOINTS else []
        return [f"Error: no node answered at {invocation.endpoints}: {error.message}", *hint]
    problems[-1] = add_error_command(problems[-1], error, invocation) + suffix
    return [f"Error: {each}" for each in problems]


def add_error_command(message: str, error: errors.GarbageTruckError, invocation: Invocation) -> str:
    """Return an error's message, followed by the full command line of the command that the error advises, if any."""
    if isinstance(error, errors.QuotaExceeded) and (command := _command_to_raise_limit(error, invocation)):
        return append_commands(message, [command])
    there = dataclasses.replace(invocation, namespace=error.metadata.get("namespace", invocation.namespace))
    return append_commands(message, [format_advised_command(there, error.advice)])


def describe_invalid_field(violation: errors.FieldViolation, metadata: Mapping[str, str]) -> str:
    """Describe an invalid request field in terms of its flag, with milliseconds formatted as durations."""
    description = violation.description.removeprefix(f"{violation.field}: ")
    if found := re.fullmatch(r"cleanups?(?:\[(\d+)\])?(?:\.handler|\.parameters\[(.*)\])?", violation.field, re.DOTALL):
        which = f" number {int(found[1]) + 1}" if found[1] else ""
        parameter = f"parameter {found[2]}: " if found[2] else ""
        return f"--cleanup{which}: {parameter}{description}"
    field, bracket, key = violation.field.partition("[")
    if field.endswith(("_ms", "_ms_min", "_ms_max")):
        for number in filter(str.isdecimal, (metadata.get(key, "") for key in ("value", "minimum", "maximum"))):
            description = re.sub(rf"(?<= ){number}\b", format_duration(int(number)), description)
    flag = f"{FLAG_OF_FIELD.get(field, field)}{bracket}{key}"
    return f"{flag}: {description}" if flag else description


def _suggest_remedy(error: errors.GarbageTruckError, invocation: Invocation, request_id: str) -> str:
    """Return advice on what to do about an error, or "" if there is none or the cluster's message already has it."""
    is_transient = error.reason in {"RESOURCE_BEING_CLEANED", "OVERLOADED"}
    message_says_when = "until_ms" in error.metadata
    if is_transient and error.retry_after_s and not message_says_when:
        return f"try again in {format_remaining(max(1, round(error.retry_after_s)) * 1_000)}"
    match error:
        case errors.OutcomeUnknown():
            return (
                f"repeat the command with --request-id {shell_quote(request_id)} to find out"
                if request_id
                else "check whether the command took effect before you repeat it"
            )
        case errors.EventsLost():
            oldest = error.metadata.get("oldest_index", "")
            resume_option = f"with --from {oldest}, the oldest one available, or " if oldest else ""
            return (
                "events were missed: list the resources or leases that you follow to get their current state, then run"
                f" the watch again {resume_option}without --from"
            )
        case errors.DeadlineExceeded():
            return f"are the nodes at {invocation.endpoints} up? If they are, raise --timeout"
        case errors.PermissionDenied() if "served" in error.metadata:
            return ""  # no token helps, and the message has the remedy
        case errors.Unauthenticated() | errors.PermissionDenied() if not invocation.has_credentials:
            return f"use --token-file, {TOKEN_VARIABLE} or --tls-certificate"
    if error.reason == "STORAGE_ABSENT" and error.advice:
        return ""
    return _suggest_diagnostic_command(error, invocation)


def _suggest_diagnostic_command(error: errors.GarbageTruckError, invocation: Invocation) -> str:
    """Suggest a command that helps to investigate the error, or return "" if there is none."""
    if error.reason == "NAMESPACE_CHANGED":
        namespace = error.metadata.get("namespace", invocation.namespace)
        command = format_inline_command(invocation, "namespace get", namespace)
        return f"check the current settings with {command} before you retry"
    if error.reason == "RESOURCE_NOT_FOUND" and {"kept", "owner"} & error.metadata.keys():
        return ""  # the message says what the name stands for
    if error.reason == "RESOURCE_NOT_FOUND" and "place" in error.metadata and invocation.resource:
        return f"{format_inline_command(invocation, 'resource explain', invocation.resource)} says what holds it"
    if error.reason in REMEDY_OF_RESOURCE and invocation.resource:
        command = format_inline_command(invocation, "resource get", invocation.resource)
        return f"{command} {REMEDY_OF_RESOURCE[error.reason]}"
    sentence, *commands = REMEDY_OF_REASON.get(error.reason, ("",))
    return sentence.format(*(format_inline_command(invocation, each) for each in commands))


def _command_to_raise_limit(error: errors.GarbageTruckError, invocation: Invocation) -> str:
    """Return the command that raises the exceeded limit by 50%, or "" if no flag sets that limit."""
    limit = error.metadata.get("limit", "")
    value = error.metadata.get("value", "")
    higher = str(int(value) + 1 + int(value) // 2) if value.isdecimal() else "N"
    if flag := FLAG_OF_FIELD.get(f"limits.{limit}"):
        return format_inline_command(invocation, "namespace set", invocation.namespace, flags=(flag, higher))
    if flag := FLAG_OF_FIELD.get(limit):
        return format_inline_command(invocation, "namespace limits", flags=(flag, higher))
    return ""

"""Runs one command against the cluster, and turns a failure into a message and an exit code.

A message names the flag in place of the API's field, the problem, and the remedy.
"""

import asyncio
import dataclasses
import json
import logging
import os
import re
import sys
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import typer

from garbagetruck.base.durations import format_duration, format_remaining, reword_duration
from garbagetruck.base.plurals import counted
from garbagetruck.cli.advice import advised, completed, quoted
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.flags import DEFAULT_ENDPOINTS, TOKEN_VARIABLE, Invocation
from garbagetruck.cli.render import Column, Fields, ListPrinter, fail, note
from garbagetruck.client import (
    Cleanup,
    Listing,
    Page,
    PendingCleanup,
    Resource,
    Tls,
    Truck,
    World,
    connect,
    errors,
    real_world,
)
from garbagetruck.client.calls import leases
from garbagetruck.client.connection.credentials import Credentials
from garbagetruck.client.connection.endpoints import addresses_of
from garbagetruck.client.records.cleanup_text import cleanup_of_text, text_of_cleanup

T = TypeVar("T")

leases.logger.addHandler(logging.NullHandler())  # the commands say the same in the command line's terms

PAGE_ITEMS_MAX = 1_000
"""How many items the API gives in one page."""


def call(invocation: Invocation, work: Callable[[Truck], Awaitable[T]], *, fresh_ids: bool = False) -> T:
    """Run `work` with a connected client. A failure ends the process with the matching exit code.

    `fresh_ids`: `work` makes different changes, and itself gives --request-id to the one that it is meant for.
    """
    world = real_world()
    used_ids: deque[str] = deque(maxlen=2)  # only a single id is of use

    def request_id() -> str:
        used_ids.append((not fresh_ids and invocation.request_id) or world.new_request_id())
        return used_ids[-1]

    connection = client_of(invocation, dataclasses.replace(world, new_request_id=request_id))

    async def connected() -> T:
        async with connection as truck:
            return await work(truck)

    try:
        return asyncio.run(connected())
    except errors.GarbageTruckError as error:
        note(*describe_error(error, invocation, invocation.request_id or (used_ids[0] if len(used_ids) == 1 else "")))
        raise typer.Exit(exit_code(error)) from error
    except KeyboardInterrupt as interrupt:
        raise typer.Exit(Exit.INTERRUPTED) from interrupt


async def together(jobs: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run jobs concurrently. The first failure cancels the others, and is raised by itself, as `call` expects."""
    try:
        async with asyncio.TaskGroup() as group:
            for job in jobs:
                group.create_task(job)
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None


def client_of(invocation: Invocation, world: World | None = None) -> Truck:
    """Build the client that the flags describe. It is not open yet."""
    try:
        endpoints = addresses_of(invocation.endpoints)
    except ValueError as error:
        fail(f"--endpoints: {error}", Exit.USAGE)
    files = (invocation.tls_authority, invocation.tls_certificate, invocation.tls_key)
    if bool(invocation.tls_certificate) != bool(invocation.tls_key):
        fail("--tls-certificate and --tls-key go together; give both or neither", Exit.USAGE)
    try:
        return connect(
            endpoints,
            namespace=invocation.namespace,
            timeout=invocation.timeout_s,
            token=_token(invocation),
            tls=any(files) and Tls(*files),
            world=world,
        )
    except ValueError as error:
        fail(error, Exit.USAGE)


def as_sign_of_life(invocation: Invocation) -> Invocation:
    """For commands that keep leases alive. They call even if the token is unusable, as when its file is empty.

    The cluster records the refusal, and then holds the caller's resources (I12).
    """
    return dataclasses.replace(invocation, is_sign_of_life=True)


def _token(invocation: Invocation) -> Path | str:
    """Raises `ValueError` for an unusable token, unless the call is a sign of life."""
    token = Path(invocation.token_file) if invocation.token_file else os.environ.get(TOKEN_VARIABLE, "")
    try:
        problem = Credentials(token=token, tls=False).token_problem
    except ValueError as error:
        if not invocation.is_sign_of_life:
            raise
        note(f"Warning: {TOKEN_VARIABLE}: {error}; calls are sent without a token")
        return ""
    if problem and not invocation.is_sign_of_life:
        raise ValueError(problem)
    return token  # the client warns of a file, and reads it again


# -- Lists -------------------------------------------------------------------------------------------------------------


def print_listing(
    invocation: Invocation,
    key: str,
    listing: Callable[[Truck, int], Listing[T]],
    shape: Callable[[T], Fields],
    columns: Sequence[Column],
    name: str,
    *,
    closing: Callable[[Page[T]], Fields] = lambda _: {},
) -> Fields:
    """Print a list while its pages arrive. Returns what `closing` makes of the last, which also ends the JSON."""
    if invocation.all_namespaces:
        columns = with_namespace(columns)
    printer = ListPrinter(invocation.output, key, columns, name)
    try:
        last = _read_pages(invocation, listing, lambda items: printer.add(list(map(shape, items))))
    except typer.Exit as ended:
        if printer.printed and isinstance(ended.__cause__, errors.GarbageTruckError):
            note(f"The list is incomplete: it broke off after {counted(printer.printed, 'row')}.")
        raise
    fields = closing(last)
    printer.finish(last.next_page_token, **fields)
    return fields


def fetch(
    invocation: Invocation, listing: Callable[[Truck, int], Listing[T]], shape: Callable[[T], Fields]
) -> tuple[list[Fields], str]:
    """Return the rows that the paging flags ask for, and the next page's token. `listing` takes a page size."""
    rows: list[Fields] = []
    return rows, _read_pages(invocation, listing, lambda items: rows.extend(map(shape, items))).next_page_token


def _read_pages(
    invocation: Invocation, listing: Callable[[Truck, int], Listing[T]], take: Callable[[list[T]], None]
) -> Page[T]:
    """Pass the items to `take`, and return the last page read. Short pages are joined, so that tables align."""
    limit = invocation.rows_max or sys.maxsize

    async def work(truck: Truck) -> Page[T]:
        items: list[T] = []
        token, left = invocation.page_token, limit
        while True:
            page = await listing(truck, min(PAGE_ITEMS_MAX, left)).page(token)
            items += page.items
            token, left = page.next_page_token, left - len(page.items)
            if not token or left <= 0:
                take(items)
                return page
            if len(items) >= PAGE_ITEMS_MAX:
                take(items)
                items = []

    return call(invocation, work)


def across_namespaces(
    invocation: Invocation, listing: Callable[[Truck, int], Listing[T]]
) -> Callable[[Truck, int], Listing[T]]:
    """With -A, chain the lists of all namespaces that the caller may see. Page tokens are then `NAMESPACE/TOKEN`."""
    if not invocation.all_namespaces:
        return listing
    if invocation.page_token and "/" not in invocation.page_token:
        raise typer.BadParameter("belongs to a list without --all-namespaces", param_hint="--page-token")
    names: list[str] = []

    async def read(truck: Truck, size: int, token: str) -> Page[T]:
        if not names:
            names.extend([each.name async for each in truck.namespaces.list()])
        name, _, within = token.partition("/")
        page: Page[T] = Page((), "")
        if name:
            with suppress(errors.NamespaceNotFound):  # it was deleted meanwhile
                async with client_of(dataclasses.replace(invocation, namespace=name)) as there:
                    page = await listing(there, size).page(within)
        if page.next_page_token:
            return Page(page.items, f"{name}/{page.next_page_token}")
        return Page(page.items, next((f"{each}/" for each in names if each > name), ""))

    return lambda truck, size: Listing(partial(read, truck), size)


def with_namespace(columns: Sequence[Column]) -> list[Column]:
    return [Column("NAMESPACE"), *(each for each in columns if each.title != "NAMESPACE")]


# -- Exit codes --------------------------------------------------------------------------------------------------------

_BY_ERROR: tuple[tuple[type[errors.GarbageTruckError], Exit], ...] = (
    (errors.NotFound, Exit.NOT_FOUND),
    (errors.PermissionDenied, Exit.PERMISSION),
    (errors.Unauthenticated, Exit.PERMISSION),
    (errors.PreconditionFailed, Exit.PRECONDITION),
    (errors.LeaseLost, Exit.PRECONDITION),
    (errors.SessionLost, Exit.PRECONDITION),
    (errors.OutcomeUnknown, Exit.UNKNOWN),
    (errors.DeadlineExceeded, Exit.UNKNOWN),
    (errors.Unavailable, Exit.UNREACHABLE),
    (errors.GarbageTruckError, Exit.REFUSED),
)


def exit_code(error: errors.GarbageTruckError) -> Exit:
    """Use the first matching row; the last row matches every error."""
    return next(code for kind, code in _BY_ERROR if isinstance(error, kind))


# -- Error messages ----------------------------------------------------------------------------------------------------

FLAG_OF_FIELD = {
    "age_ms": "--keep",
    "brake.holders_min": "--brake-holders-min",
    "brake.share": "--brake-share",
    "brake.window_ms": "--brake-window",
    "brake.wait_ms_max": "--brake-wait-max",
    "cleanup.attempts_max": "--attempts-max",
    "cleanup.grace_ms_min": "--grace-min",
    "cleanup.parameters": "--cleanup",
    "cleanup.retry_delay_ms_max": "--retry-delay-max",
    "cleanup.retry_delay_ms_min": "--retry-delay-min",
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
    "limits.leases_max": "--leases-max",
    "limits.leases_per_holder_max": "--leases-per-holder-max",
    "limits.resources_max": "--resources-max",
    "limits.sessions_max": "--sessions-max",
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
}

REMEDY_OF_REASON = {
    "LEASE_NOT_FOUND": "`lease list` shows the existing ones",
    "MEMBER_NOT_FOUND": "`member list` shows the existing ones",
    "NOT_PAUSED": "`status` shows what holds cleanups back, in the whole cluster too",
    "NO_LEADER": "is a majority of the nodes up? Check with `status`",
    "PERMISSION_DENIED": "`access who` shows your grant",
    "REQUEST_ID_REUSED": "or leave --request-id out",
    "RESOURCE_NOT_FOUND": "`resource list` shows the existing ones",
    "SESSION_NOT_FOUND": "`session list` shows the existing ones",
    "SNAPSHOT_NOT_FOUND": "`snapshot list` shows the existing ones",
    "STORAGE_ABSENT": "name a storage in its configuration, or try it with `garbagetruck up --storage postgres`",
}
"""The commands are completed as those of the cluster are."""
REMEDY_OF_RESOURCE = {"CLEANUP_NOT_FOUND": "shows who holds it", "HOLD_NOT_FOUND": "shows its holds"}
"""What `resource get` shows."""
WITH_DURATION = frozenset({"LEASE_ENDED", "SESSION_ENDED", "RESOURCE_BEING_CLEANED", "REQUEST_ID_REUSED"})
"""Reasons whose messages count in milliseconds when they come from a leader of version 0.1 or 0.2."""
WITH_COUNT = frozenset({"RESOURCE_IN_USE", "RESOURCE_HAS_OTHER_HOLDERS"})
"""Reasons whose messages say `1 lease(s)` in version 0.1."""
_PLURAL = re.compile(r"(?<=' has )(\d+) ((?:other )?lease)\(s\)")
_MILLISECONDS = re.compile(r"(?<= )(\d+)(?: ms)?(?=[;,)]| to |$)")


def describe_error(error: errors.GarbageTruckError, invocation: Invocation, request_id: str) -> list[str]:
    """Describe a failed call, in one line for each problem.

    `request_id`: the one that the call was made with; empty when it changed nothing.
    """
    remedy = _remedy(error, invocation, request_id)
    end = (f"; {remedy}" if remedy else "") + (f" [{error.reason}]" if error.reason else "")
    problems = [describe_field(each) for each in error.violations] or [error.message]
    problems = [with_commands(each, error, invocation) for each in problems]
    if error.reason in WITH_COUNT:
        problems = [_PLURAL.sub(lambda found: counted(int(found[1]), found[2]), each) for each in problems]
    if error.reason in WITH_DURATION:
        problems = list(map(reword_duration, problems))
    if isinstance(error, errors.Unavailable) and not error.reason:
        where = "`garbagetruck up` starts a cluster on this machine, and --endpoints names another one."
        hint = [where] if invocation.endpoints == DEFAULT_ENDPOINTS else []
        return [f"Error: no node answered at {invocation.endpoints}: {error.message}", *hint]
    problems[-1] += end
    return [f"Error: {each}" for each in problems]


def with_commands(message: str, error: errors.GarbageTruckError, invocation: Invocation) -> str:
    """Give the commands in an error's message the arguments that the cluster leaves out."""
    namespace = error.metadata.get("namespace", invocation.namespace)
    if isinstance(error, errors.QuotaExceeded):
        if raising := _raise_limit(error, invocation):
            return re.sub(r"`namespace (set|limits)`", lambda _: raising, message)
    elif "`namespace set`" in message:
        return message.replace("`namespace set`", advised(invocation, "namespace set", namespace))
    return completed(invocation, message)


def describe_field(violation: errors.FieldViolation) -> str:
    description = violation.description.removeprefix(f"{violation.field}: ")
    if found := re.fullmatch(r"cleanups?(?:\[(\d+)\])?(?:\.handler|\.parameters\[(.*)\])?", violation.field, re.DOTALL):
        which = f" number {int(found[1]) + 1}" if found[1] else ""
        return f"--cleanup{which}: {f'parameter {found[2]}: ' if found[2] else ''}{description}"
    field, bracket, key = violation.field.partition("[")
    if field.endswith(("_ms", "_ms_min", "_ms_max")):
        description = _MILLISECONDS.sub(lambda number: format_duration(int(number[1])), description)
    flag = f"{FLAG_OF_FIELD.get(field, field)}{bracket}{key}"
    return f"{flag}: {description}" if flag else description


def _remedy(error: errors.GarbageTruckError, invocation: Invocation, request_id: str) -> str:
    """What to do in the command line's terms, unless the cluster's message already says it."""
    if (
        error.reason in {"RESOURCE_BEING_CLEANED", "OVERLOADED"}
        and error.retry_after_s
        and "again" not in error.message
    ):
        return f"try again in {format_remaining(max(1, round(error.retry_after_s)) * 1_000)}"
    match error:
        case errors.OutcomeUnknown():
            return (
                f"repeat the command with --request-id {quoted(request_id)} to find out"
                if request_id
                else "check whether it took effect before you repeat it"
            )
        case errors.EventsLost():
            oldest = error.metadata.get("oldest_index", "")
            goes_on = f"--from {oldest}, the oldest one available, or " if oldest else ""
            return f"events were missed: read the state again, then watch {goes_on}without --from"
        case errors.DeadlineExceeded():
            return f"are the nodes at {invocation.endpoints} up? Otherwise raise --timeout"
        case errors.QuotaExceeded() if not re.search("namespace (limits|set)", error.message):
            return (raising := _raise_limit(error, invocation)) and f"{raising} raises the limit"
        case errors.Unauthenticated() | errors.PermissionDenied() if not invocation.proves_identity:
            return f"use --token-file, {TOKEN_VARIABLE} or --tls-certificate"
    return "" if "garbagetruck " in error.message else _where_to_look(error, invocation)


def _where_to_look(error: errors.GarbageTruckError, invocation: Invocation) -> str:
    namespace = error.metadata.get("namespace", invocation.namespace)
    if error.reason == "NAMESPACE_CHANGED":
        return f"read it again with {advised(invocation, 'namespace get', namespace)}, and decide again"
    if error.reason == "NAMESPACE_NOT_EMPTY":
        there = dataclasses.replace(invocation, namespace=namespace)
        return completed(there, "`resource list` and `session list` show what is left")
    if error.reason in REMEDY_OF_RESOURCE and invocation.resource:
        return f"{advised(invocation, 'resource get', invocation.resource)} {REMEDY_OF_RESOURCE[error.reason]}"
    return completed(invocation, REMEDY_OF_REASON.get(error.reason, ""))


def _raise_limit(error: errors.GarbageTruckError, invocation: Invocation) -> str:
    """The command that raises the limit by half."""
    limit, value = error.metadata.get("limit", ""), error.metadata.get("value", "")
    higher = int(value) + 1 + int(value) // 2 if value.isdecimal() else "N"
    if flag := FLAG_OF_FIELD.get(f"limits.{limit}"):
        return advised(invocation, f"namespace set {flag} {higher}", invocation.namespace)
    return advised(invocation, f"namespace limits {FLAG_OF_FIELD[limit]} {higher}") if limit in FLAG_OF_FIELD else ""


# -- Arguments as the client's types -----------------------------------------------------------------------------------

CLEANUP_JSON = '{"handler":"file","path":"uploads/42"}'
NEEDS_HANDLER = f'--cleanup as JSON needs a "handler", as in {CLEANUP_JSON}'
_ANOTHER_PARAMETER = re.compile(r",\s*(path|root|bucket|key|prefix|upload_id)=")
"""Matches a second parameter inside a value. Those of `sql` are not listed, since none of them is optional."""


def _unique(pairs: list[tuple[str, object]]) -> dict[str, object]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError(f"{Counter(key for key, _ in pairs).most_common(1)[0][0]!r} is given twice")
    return fields


STRICT_JSON = json.JSONDecoder(object_pairs_hook=_unique)
"""Refuses a repeated key. Only the last would count, and what the others name would never be cleaned."""


def read_cleanups(given: object) -> list[Cleanup]:
    """Read the text form, JSON, what `resource get -o json` prints as `cleanup` or `steps`, or a list of such."""
    match given:
        case str() if given.lstrip().startswith(("{", "[")):
            try:
                return read_cleanups(STRICT_JSON.decode(given))
            except (ValueError, RecursionError) as error:
                raise typer.BadParameter(f"--cleanup is not JSON: {error}; write it as in '{CLEANUP_JSON}'") from error
        case str():
            return [_cleanup_from_text(given)]
        case {"handler": handler, "parameters": dict(nested), **others}:
            if strays := [key for key in others if key not in {"target", "done", "outcome"}]:
                raise typer.BadParameter(
                    f'--cleanup has {strays[0]!r} beside "parameters"; move it inside, or remove it'
                )
            return [_cleanup_from_json(handler, nested)]
        case dict():
            flat = dict(given)
            return [_cleanup_from_json(flat.pop("handler", ""), flat)]
        case [_, *_] if not any(isinstance(each, list) for each in given):
            return [cleanup for each in given for cleanup in read_cleanups(each)]
    raise typer.BadParameter(NEEDS_HANDLER)


def _cleanup_from_text(text: str) -> Cleanup:
    cleanup = cleanup_of_text(text)
    if cleanup is None or not cleanup.parameters:
        raise typer.BadParameter(
            f"--cleanup {text!r}: write HANDLER:key=value, as in file:path=uploads/42; further parameters go before "
            f"the colon, each once, as in s3,bucket=media:key=uploads/42; or write JSON, as in '{CLEANUP_JSON}'"
        )
    *others, (key, value) = cleanup.parameters.items()
    parts = _ANOTHER_PARAMETER.split(value)
    if parts[1:]:
        meant = dict([*others, (key, parts[0]), *zip(parts[1::2], parts[2::2], strict=True)])
        raise typer.BadParameter(
            f"--cleanup {text!r}: {parts[1]}= would be a part of {key}; for more than one parameter write "
            f"{quoted(cleanup_argument(Cleanup(cleanup.handler, **meant)))}; "
            f"or, if {key} is meant to be all of that: {quoted(cleanup_argument(cleanup))}"
        )
    return cleanup


def cleanup_argument(cleanup: Cleanup) -> str:
    """The value of --cleanup that `read_cleanups` reads as this cleanup."""
    text = text_of_cleanup(cleanup)
    if cleanup.parameters and text and not _ANOTHER_PARAMETER.search(text.partition(":")[2]):
        return text
    is_flat = "handler" not in cleanup.parameters
    parameters = dict(cleanup.parameters) if is_flat else {"parameters": dict(cleanup.parameters)}
    return json.dumps({"handler": cleanup.handler, **parameters}, ensure_ascii=False)


def about(invocation: Invocation, resource: str, cleanups: Iterable[Cleanup]) -> Invocation:
    """Make the advised commands name this resource and its cleanups."""
    return dataclasses.replace(invocation, resource=resource, cleanups=tuple(map(cleanup_argument, cleanups)))


def cleanups_in(record: Resource | PendingCleanup | None) -> list[Cleanup]:
    if record is None or record.cleanup is None:
        return []
    return [each.cleanup for each in record.steps] or [record.cleanup]


def _cleanup_from_json(handler: object, parameters: dict[Any, Any]) -> Cleanup:
    if not handler or not isinstance(handler, str):
        raise typer.BadParameter(NEEDS_HANDLER)
    for key, value in parameters.items():
        if not isinstance(value, str):
            shown = json.dumps(value)
            example = f": {json.dumps(shown)}" if isinstance(value, int | float) else ""
            raise typer.BadParameter(f"--cleanup: {key} is {shown}; write it as a string{example}")
    return Cleanup(handler, **parameters)

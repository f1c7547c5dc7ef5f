"""Runs one command against the cluster: connects, calls, pages through lists, and ends the process on a failure."""

import asyncio
import dataclasses
import logging
import os
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import unquote

import typer
from typing_extensions import override

from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import printable
from garbagetruck.base.roots import BUCKET_SCHEME
from garbagetruck.cli.arguments.flags import TOKEN_VARIABLE, Invocation
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.advice import advised
from garbagetruck.cli.output.errors import describe_error, exit_code
from garbagetruck.cli.output.render import Column, Fields, ListPrinter, fail, note
from garbagetruck.client import Listing, Page, Story, Tls, Truck, World, connect, errors, real_world
from garbagetruck.client.calls import leases
from garbagetruck.client.connection import outage
from garbagetruck.client.connection.credentials import Credentials
from garbagetruck.client.connection.endpoints import addresses_of
from garbagetruck.client.records.overview import Grant
from garbagetruck.client.temporary.places import lock_logger

T = TypeVar("T")


class Notes(logging.Handler):
    """Prints what the client logs."""

    def __init__(self, prefix: str = "") -> None:
        super().__init__()
        self._prefix = prefix

    @override
    def emit(self, record: logging.LogRecord) -> None:
        note(self._prefix + record.getMessage())


leases.logger.addHandler(logging.NullHandler())  # the commands say the same in the command line's terms
leases.grace_logger.addHandler(Notes("Warning: "))
lock_logger.addHandler(Notes("Warning: "))
outage.fallback_logger.addHandler(Notes("Warning: "))
outage.logger.addHandler(logging.NullHandler())  # its advice is for servers

PAGE_ITEMS_MAX = 1_000
"""How many items the API gives in one page."""


def call(
    invocation: Invocation, work: Callable[[Truck], Awaitable[T]], *, fresh_ids: bool = False, locates: bool = True
) -> T:
    """Run `work` with a connected client. A failure ends the process with the matching exit code.

    `fresh_ids`: `work` makes different changes, and itself gives --request-id to the one that it is meant for.
    `locates`: if the command's resource is not found, say where else it is.
    """
    world = real_world()
    used_ids: deque[str] = deque(maxlen=2)  # only a single id is of use

    def request_id() -> str:
        used_ids.append((not fresh_ids and invocation.request_id) or world.new_request_id())
        return used_ids[-1]

    connection = client_of(invocation, dataclasses.replace(world, new_request_id=request_id))

    async def connected() -> T:
        async with connection as truck:
            try:
                return await work(truck)
            except (errors.ResourceNotFound, errors.CleanupNotFound):
                if locates and (found := await locate(invocation, truck)):
                    note(pointer_to(found[0], "knows"))
                raise

    try:
        return asyncio.run(connected())
    except errors.GarbageTruckError as error:
        note(*describe_error(error, invocation, invocation.request_id or (used_ids[0] if len(used_ids) == 1 else "")))
        raise typer.Exit(exit_code(error)) from error
    except KeyboardInterrupt as interrupt:
        raise typer.Exit(Exit.INTERRUPTED) from interrupt


async def locate(invocation: Invocation, truck: Truck) -> tuple[Invocation, Story] | None:
    """Find the command's path or URL under its other spellings, and in the other namespaces that the caller may see.

    It prefers a resource that is not cleaned yet, and asks nothing that would count as a refusal.
    """
    names = _names_of(invocation.resource)
    found = []
    with suppress(errors.GarbageTruckError):  # the command's own error is the one to report
        who = await truck.access.who() if names else None
        grant = who.grant if who and who.mode != "off" else None
        namespaces = [each.name async for each in truck.namespaces.list()] if names else []
        for namespace in sorted(namespaces, key=lambda each: each != invocation.namespace):
            async with client_of(there := dataclasses.replace(invocation, namespace=namespace)) as client:
                for name in names:
                    is_new = (namespace, name) != (invocation.namespace, invocation.resource)
                    if is_new and (grant is None or _may_read(grant, namespace, name)):
                        with suppress(errors.NotFound):
                            found.append(
                                (dataclasses.replace(there, resource=name), await client.resources.explain(name))
                            )
    return min(found, key=lambda each: is_over(each[1]), default=None)


def is_over(story: Story) -> bool:
    return story.resource is None or story.resource.state == "cleaned"


def pointer_to(there: Invocation, verb: str) -> str:
    """A sentence about what `locate` has found."""
    explain = advised(there, "resource explain", there.resource)
    return f"Namespace {there.namespace} {verb} {printable(there.resource)}; see {explain}."


def _may_read(grant: Grant, namespace: str, name: str) -> bool:
    covering = (name.startswith(each) if each.endswith("/") else name == each for each in grant.resources)
    enters = not {namespace, "*"}.isdisjoint(grant.namespaces)
    return "read" in grant.verbs and enters and (not grant.resources or any(covering))


def _names_of(typed: str) -> list[str]:
    """The names that a temporary thing at this path or URL may have. None if the text is neither."""
    if typed.startswith(BUCKET_SCHEME):
        return [typed.rstrip("/"), f"{typed.rstrip('/')}/"]
    path = Path(unquote(typed.removeprefix("file://")) if typed.startswith("file:///") else typed)
    is_here = bool(typed) and os.path.lexists(path.parent if path.parent.parts else path)
    if "\0" in str(path) or not (is_here or path.is_absolute() or typed.startswith("./")):
        return []
    return list(dict.fromkeys((os.path.realpath(path), str(path.absolute()))))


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
            fail_fast=False,  # the variable is meant for the server that `run` or `lease exec` starts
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
        token = invocation.page_token
        left = limit
        while True:
            page = await listing(truck, min(PAGE_ITEMS_MAX, left)).page(token)
            items += page.items
            token = page.next_page_token
            left = left - len(page.items)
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

"""Runs a command's calls to the cluster: connects, pages through lists, and exits the process if a call fails."""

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
from typing import Any, override
from urllib.parse import unquote

import typer

from garbagetruck.base.object_stores import is_object_url
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import printable
from garbagetruck.base.targets import is_from_current_folder, is_location
from garbagetruck.cli.arguments.flags import TOKEN_VARIABLE, Invocation
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.advice import format_inline_command
from garbagetruck.cli.output.errors import describe_error, exit_code
from garbagetruck.cli.output.render import Column, Fields, ListPrinter, fail, print_note
from garbagetruck.client import Listing, Page, Story, Tls, Truck, World, connect, errors, real_world
from garbagetruck.client.calls import leases
from garbagetruck.client.connection import outage
from garbagetruck.client.connection.credentials import Credentials
from garbagetruck.client.connection.endpoints import parse_endpoints
from garbagetruck.client.records.overview import Grant
from garbagetruck.client.temporary.places import lock_logger, split_into_root_and_path
from garbagetruck.v1.temporary_pb2 import Place


class Notes(logging.Handler):
    """A logging handler that prints the client's log messages to stderr."""

    def __init__(self, prefix: str = "") -> None:
        super().__init__()
        self._prefix = prefix

    @override
    def emit(self, record: logging.LogRecord) -> None:
        print_note(self._prefix + record.getMessage())


leases.logger.addHandler(logging.NullHandler())  # the commands print these warnings themselves, naming flags
leases.grace_logger.addHandler(Notes("Warning: "))
lock_logger.addHandler(Notes("Warning: "))
outage.fallback_logger.addHandler(Notes("Warning: "))
outage.logger.addHandler(logging.NullHandler())  # these messages are meant for long-running servers

PAGE_ITEMS_MAX = 1_000
"""The maximum number of items that the API returns in one page."""


def run_with_client[T](
    invocation: Invocation, work: Callable[[Truck], Awaitable[T]], *, fresh_ids: bool = False, locates: bool = True
) -> T:
    """Run `work` with a connected client, and return its result. If it fails, print the error and exit.

    Set `fresh_ids` if `work` makes several different changes. Each request then gets a new request id, and `work`
    itself must pass --request-id to the right one.

    If `locates` is true and the command's resource is not found, search for it under other names and namespaces, and
    print where it is.
    """
    world = real_world()
    used_ids: deque[str] = deque(maxlen=2)  # two are enough to detect whether exactly one id was used

    def next_request_id() -> str:
        if invocation.request_id and not fresh_ids:
            used_ids.append(invocation.request_id)
        else:
            used_ids.append(world.new_request_id())
        return used_ids[-1]

    connection = build_client(invocation, dataclasses.replace(world, new_request_id=next_request_id))

    async def connect_and_run() -> T:
        async with connection as truck:
            try:
                return await work(truck)
            except (errors.ResourceNotFound, errors.CleanupNotFound) as error:
                # For any other text, the node's guess may be another file than that in the current folder.
                is_settled = {"kept", "place"} & error.metadata.keys() and is_location(invocation.resource)
                if locates and not is_settled and (found := await locate_resource(invocation, truck)):
                    print_note(_describe_what_was_meant(*found))
                raise

    try:
        return asyncio.run(connect_and_run())
    except errors.GarbageTruckError as error:
        only_used_id = used_ids[0] if len(used_ids) == 1 else ""
        print_note(*describe_error(error, invocation, invocation.request_id or only_used_id))
        raise typer.Exit(exit_code(error)) from error
    except KeyboardInterrupt as interrupt:
        raise typer.Exit(Exit.INTERRUPTED) from interrupt


async def locate_resource(invocation: Invocation, truck: Truck) -> tuple[Invocation, Story] | None:
    """Search for the command's resource under other spellings of its path or URL, and in other visible namespaces.

    Return an invocation that names the resource that was found, with the result of `explain` for it, or None. A
    resource that is not cleaned yet is preferred. Names that the caller may not read are skipped, because the cluster
    would record each denied request.
    """
    names = _candidate_resource_names(invocation.resource)
    found = []
    with suppress(errors.GarbageTruckError):  # the command's own error is the one to report
        who = await truck.access.who() if names else None
        grant = who.grant if who and who.mode != "off" else None
        namespaces = [each.name async for each in truck.namespaces.list()] if names else []
        # A grant for some names may still read their paths. If the typed name was denied, another denial does no harm.
        was_denied = grant is not None and not may_read_name(grant, invocation.namespace, invocation.resource)
        for namespace in sorted(namespaces, key=lambda each: each != invocation.namespace):
            there = dataclasses.replace(invocation, namespace=namespace)
            async with build_client(there) as client:
                for name in names:
                    is_untried = (namespace, name) != (invocation.namespace, invocation.resource)
                    may_read = grant is None or may_read_name(grant, namespace, name)
                    if is_untried and (may_read or (was_denied and namespace == invocation.namespace)):
                        with suppress(errors.NotFound, errors.PermissionDenied):
                            story = await client.resources.explain(name)
                            found.append((dataclasses.replace(there, resource=name), story))
    return min(found, key=lambda each: _rank_story(each[1]), default=None)


def _rank_story(story: Story) -> tuple[bool, bool, bool]:
    """Return a key that sorts the story first which says most."""
    return is_cleaned_or_untracked(story), story.is_by_target, is_only_about_rows(story)


def is_only_about_rows(story: Story) -> bool:
    """Return True if the namespace knows nothing of the explained file, so that only a database has answered."""
    return bool(story.rows) and story.is_by_target and not (story.owner or story.kept)


def is_cleaned_or_untracked(story: Story) -> bool:
    """Return True if the explained resource has been cleaned, or is not tracked any more."""
    return story.resource is None or story.resource.state == "cleaned"


def describe_resource_location(there: Invocation, verb: str) -> str:
    """Return a sentence that says where `locate_resource` found the resource, and how to inspect it."""
    explain = format_inline_command(there, "resource explain", there.resource)
    return f"Namespace {there.namespace} {verb} {printable(there.resource)}; see {explain}."


def _describe_what_was_meant(there: Invocation, story: Story) -> str:
    """Return a sentence that says what `locate_resource` has found for a command that takes only a name."""
    if story.kept and story.resource is None:
        return f"{printable(there.resource)} is permanent, because it was kept: nothing cleans it, and a hold does not apply."
    if story.rows and story.resource is None:
        return f"{printable(there.resource)}: {printable(story.summary)}."
    if story.is_by_target and story.owner:
        owner = dataclasses.replace(there, resource=story.owner)
        return f"That is a path or URL, not a name. {describe_resource_location(owner, 'knows its resource as')}"
    return describe_resource_location(there, "knows")


def may_read_name(grant: Grant, namespace: str, name: str) -> bool:
    name_matches = (name.startswith(each) if each.endswith("/") else name == each for each in grant.resources)
    covers_namespace = not {namespace, "*"}.isdisjoint(grant.namespaces)
    return "read" in grant.verbs and covers_namespace and (not grant.resources or any(name_matches))


def _candidate_resource_names(typed: str) -> list[str]:
    """Return the names and targets under which `explain` may know the thing at this path or URL.

    The list is empty if the text is neither a path nor a URL.
    """
    if is_object_url(typed):
        return [typed.rstrip("/"), f"{typed.rstrip('/')}/"]
    path = Path(unquote(typed.removeprefix("file://")) if typed.startswith("file:///") else typed)
    exists_locally = bool(typed) and os.path.lexists(path.parent if path.parent.parts else path)
    if not typed or "\0" in str(path):
        return []
    real = os.path.realpath(path)
    place = Place()
    with suppress(errors.InvalidArgument):
        place = split_into_root_and_path(real)
    is_path = exists_locally or path.is_absolute() or is_from_current_folder(typed) or place.root
    if not is_path:
        return []
    names = [real, str(path.absolute())]
    if place.host and place.handler:  # The nodes do not know where a worker's root is.
        names.append(f"worker:/{place.handler}/{place.host}/{place.path}")
    return list(dict.fromkeys(names))


async def run_concurrently(jobs: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run jobs concurrently. If one fails, cancel the others, and raise its exception without an `ExceptionGroup`."""
    try:
        async with asyncio.TaskGroup() as group:
            for job in jobs:
                group.create_task(job)
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None


def build_client(invocation: Invocation, world: World | None = None) -> Truck:
    """Return a client that is configured from the command's flags, but not yet opened. Exit if a flag is invalid."""
    try:
        return build_client_or_raise(invocation, world)
    except ValueError as error:
        fail(error, Exit.USAGE)


def build_client_or_raise(invocation: Invocation, world: World | None = None) -> Truck:
    """Like `build_client`, but raise `ValueError` if a flag is invalid."""
    try:
        endpoints = parse_endpoints(invocation.endpoints)
    except ValueError as error:
        raise ValueError(f"--endpoints: {error}") from error
    files = (invocation.tls_authority, invocation.tls_certificate, invocation.tls_key)
    if bool(invocation.tls_certificate) != bool(invocation.tls_key):
        raise ValueError("--tls-certificate and --tls-key go together; give both or neither")
    return connect(
        endpoints,
        namespace=invocation.namespace or "default",  # an empty flag overrides the variable, too
        timeout=invocation.timeout_s,
        token=_token_source(invocation),
        tls=any(files) and Tls(*files),
        world=world,
        fail_fast=False,  # GARBAGETRUCK_FAIL_FAST is only meant for a child of `run` or `lease exec`
    )


def allow_unusable_token(invocation: Invocation) -> Invocation:
    """Return a copy of the invocation that calls the cluster even if the token is unusable, such as an empty file.

    Commands that keep leases alive use this. The cluster denies such a call, but learns from it that the holder is
    still running. It then puts a hold on the holder's resources instead of deleting them (I12).
    """
    return dataclasses.replace(invocation, allows_unusable_token=True)


def _token_source(invocation: Invocation) -> Path | str:
    """Return the path of the token file, or else the token from the environment.

    Raise `ValueError` if the token is unusable, unless the call must be sent anyway (see `allow_unusable_token`).
    """
    token = Path(invocation.token_file) if invocation.token_file else os.environ.get(TOKEN_VARIABLE, "")
    try:
        problem = Credentials(token=token, tls=False).token_problem
    except ValueError as error:
        if not invocation.allows_unusable_token:
            raise
        print_note(f"Warning: {TOKEN_VARIABLE}: {error}; calls are sent without a token")
        return ""
    if problem and not invocation.allows_unusable_token:
        raise ValueError(problem)
    return token  # if the token file is unusable, the client logs a warning and rereads it later


# -- Lists -------------------------------------------------------------------------------------------------------------


def print_listing[T](
    invocation: Invocation,
    key: str,
    listing: Callable[[Truck, int], Listing[T]],
    shape: Callable[[T], Fields],
    columns: Sequence[Column],
    name: str,
    *,
    closing: Callable[[Page[T]], Fields] = lambda _: {},
) -> Fields:
    """Print a list page by page, as the pages arrive.

    `closing` computes extra fields from the last page. These fields are appended to the JSON output, and returned.
    """
    if invocation.all_namespaces:
        columns = with_namespace_column(columns)
    printer = ListPrinter(invocation.output, key, columns, name)
    try:
        last = _read_pages(invocation, listing, lambda items: printer.add(list(map(shape, items))))
    except typer.Exit as ended:
        if printer.printed and isinstance(ended.__cause__, errors.GarbageTruckError):
            print_note(f"The list is incomplete: it was interrupted after {counted(printer.printed, 'row')}.")
        raise
    fields = closing(last)
    printer.finish(last.next_page_token, **fields)
    return fields


def fetch_rows[T](
    invocation: Invocation, listing: Callable[[Truck, int], Listing[T]], shape: Callable[[T], Fields]
) -> tuple[list[Fields], str]:
    """Return the rows that the paging flags select, and the next page's token.

    `listing` is called with the client and a page size.
    """
    rows: list[Fields] = []
    return rows, _read_pages(invocation, listing, lambda items: rows.extend(map(shape, items))).next_page_token


def _read_pages[T](
    invocation: Invocation, listing: Callable[[Truck, int], Listing[T]], on_items: Callable[[list[T]], None]
) -> Page[T]:
    """Read pages up to the row limit, pass their items to `on_items`, and return the last page.

    Small pages are combined into one call of `on_items`, so that the table's columns line up.
    """
    limit = invocation.rows_max or sys.maxsize

    async def read_until_limit(truck: Truck) -> Page[T]:
        items: list[T] = []
        token = invocation.page_token
        left = limit
        while True:
            page = await listing(truck, min(PAGE_ITEMS_MAX, left)).page(token)
            items += page.items
            token = page.next_page_token
            left = left - len(page.items)
            if not token or left <= 0:
                on_items(items)
                return page
            if len(items) >= PAGE_ITEMS_MAX:
                on_items(items)
                items = []

    return run_with_client(invocation, read_until_limit)


def list_across_namespaces[T](
    invocation: Invocation, listing: Callable[[Truck, int], Listing[T]]
) -> Callable[[Truck, int], Listing[T]]:
    """Wrap `listing` so that with -A it lists every visible namespace in turn.

    The page tokens of the combined list have the form `NAMESPACE/TOKEN`.
    """
    if not invocation.all_namespaces:
        return listing
    if invocation.page_token and "/" not in invocation.page_token:
        raise typer.BadParameter(
            "comes from a list without --all-namespaces; omit that flag, or start again without the token",
            param_hint="--page-token",
        )
    names: list[str] = []

    async def read_page(truck: Truck, size: int, token: str) -> Page[T]:
        if not names:
            names.extend([each.name async for each in truck.namespaces.list()])
        name, _, within = token.partition("/")
        page: Page[T] = Page((), "")
        if name:
            with suppress(errors.NamespaceNotFound):  # the namespace was deleted after it was listed
                async with build_client(dataclasses.replace(invocation, namespace=name)) as there:
                    page = await listing(there, size).page(within)
        if page.next_page_token:
            return Page(page.items, f"{name}/{page.next_page_token}")
        next_namespace_token = next((f"{each}/" for each in names if each > name), "")
        return Page(page.items, next_namespace_token)

    return lambda truck, size: Listing(partial(read_page, truck), size)


def with_namespace_column(columns: Sequence[Column]) -> list[Column]:
    """Return the columns with NAMESPACE as the first one."""
    return [Column("NAMESPACE"), *(each for each in columns if each.title != "NAMESPACE")]

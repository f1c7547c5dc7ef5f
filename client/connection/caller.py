"""Builds the client's requests, sends them through the connection, and paginates lists.

Every mutation gets a request id. A value that protobuf cannot store, such as a number out of range or text that is not
UTF-8, raises `InvalidArgument` with the field's name. The server validates all other limits.
"""

import datetime as dt
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from functools import wraps
from typing import Any, Protocol, Self, cast

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from garbagetruck.base.durations import DurationError, parse_duration_ms
from garbagetruck.base.references import PlacePreview
from garbagetruck.client.connection.connection import Connection, Reply, Unary
from garbagetruck.client.connection.tracebacks import ShortTracebacks
from garbagetruck.client.errors import DeadlineExceeded, OutcomeUnknown, Unavailable, invalid
from garbagetruck.client.world import World, default_holder_name
from garbagetruck.v1 import access_pb2, header_pb2

INTEGER_RANGES: Mapping[int, tuple[int, int]] = {
    FieldDescriptor.TYPE_INT32: (-(1 << 31), (1 << 31) - 1),
    FieldDescriptor.TYPE_INT64: (-(1 << 63), (1 << 63) - 1),
    FieldDescriptor.TYPE_UINT64: (0, (1 << 64) - 1),
}
"""The minimum and maximum value of each protobuf integer type."""


def build_message[**P, MadeT](at: str, make: Callable[P, MadeT], *args: P.args, **kwargs: P.kwargs) -> MadeT:
    """Call the protobuf constructor `make`, and raise `InvalidArgument` if it rejects a value.

    `at` is the path of the message within the request, or "" for the request itself. The error names the field, the
    problem, and the values that can be sent.
    """
    try:
        return make(*args, **kwargs)
    except (TypeError, ValueError) as error:
        name, value = _find_rejected_field(make, kwargs)
        field_path = ".".join(filter(None, (at, name)))
        raise invalid(field_path, _describe_rejected_value(make, name, value, error)) from error


def to_seconds(duration: Any, field: str) -> float:
    """Convert a `Duration` (a number, a string or a `timedelta`) to seconds.

    Raises `InvalidArgument` for `field` if the value is not a duration.
    """
    if isinstance(duration, float):
        return duration
    if isinstance(duration, dt.timedelta):
        return duration.total_seconds()
    try:
        return parse_duration_ms(duration) / 1_000 if isinstance(duration, str) else float(duration)
    except DurationError as error:
        raise invalid(field, str(error)) from error
    except (TypeError, OverflowError) as error:
        raise invalid(field, f'{duration!r} is not a duration; write seconds, or a text such as "30s"') from error


def _find_rejected_field(make: Callable[..., object], fields: Mapping[str, object]) -> tuple[str, object]:
    """Return the name and value of the first field that protobuf rejects by itself, or ("", None)."""
    for name, value in fields.items():
        try:
            make(**{name: value})
        except TypeError, ValueError:
            return name, value
    return "", None


def _describe_rejected_value(make: Any, name: str, value: object, error: Exception) -> str:
    """Return a message that explains why protobuf rejected the value, and what to pass instead."""
    if isinstance(error, TypeError) and name:
        entries = value.items() if isinstance(value, Mapping) else ()
        for key, each in entries:
            if not (isinstance(key, str) and isinstance(each, str)):
                return f"{key!r} is {each!r}, but keys and values are strings; write {str(key)!r}: {str(each)!r}"
        is_text = make.DESCRIPTOR.fields_by_name[name].type == FieldDescriptor.TYPE_STRING
        advice = "; write it as a string" if is_text else ""
        return f"cannot be of type {type(value).__name__}{advice}"
    if isinstance(error, UnicodeEncodeError):
        return f"{error.object!r} cannot be written as UTF-8; use only valid Unicode characters"
    if isinstance(value, int):
        bounds = INTEGER_RANGES.get(make.DESCRIPTOR.fields_by_name[name].type)
        if bounds is not None:
            minimum, maximum = bounds
            bound = f"at most {maximum}" if value > maximum else f"at least {minimum}"
            return f"is {value}, more than can be sent; write {bound} (the server's own limit may be stricter)"
    return str(error)


# -- Calls and lists ---------------------------------------------------------------------------------------------------


class _Mutation(Protocol):
    request_id: str


class _PageResponse(Protocol):
    next_page_token: str


@dataclass(frozen=True, slots=True)
class Page[ItemT]:
    """One page of a `Listing`."""

    items: tuple[ItemT, ...]
    next_page_token: str
    """The token to pass to `Listing.page` for the next page, or "" on the last page."""
    record_since_ms: int = 0
    """The cluster time of the oldest deletion that the cluster remembers, or 0 if it remembers none.

    Only set when listing cleanups in the state CLEANED.
    """
    record_since_wall_ms: int = 0
    """`record_since_ms` in milliseconds since 1970, or 0 if unknown."""
    places: tuple[PlacePreview, ...] = ()
    """The files without rows that will be due, by place. Only set on the first page of a preview."""


class Listing[ItemT](ShortTracebacks):
    """A paginated list, whose pages are fetched from the cluster on demand.

    Iterate over it with `async for` to get all items, or call `page` to get one page at a time. Errors are raised when
    a page is fetched, not when the listing is created.
    """

    def __init__(self, fetch_page: Callable[[int, str], Awaitable[Page[ItemT]]], page_size: int) -> None:
        self._fetch_page = fetch_page
        self._page_size = page_size

    async def page(self, page_token: str = "") -> Page[ItemT]:
        """Fetch one page of the list. A page may be short or empty even if more pages follow.

        Args:
            page_token: The `next_page_token` of the previous page, or "" for the first page.

        Raises:
            InvalidArgument: The page token, the page size or a filter is invalid.
        """
        return await self._fetch_page(self._page_size, page_token)

    async def __aiter__(self) -> AsyncIterator[ItemT]:
        page_token = ""
        while True:
            page = await self.page(page_token)
            for item in page.items:
                yield item
            page_token = page.next_page_token
            if not page_token:
                return


@dataclass(slots=True, eq=False)
class Caller:
    """Builds and sends requests for one namespace over a connection."""

    connection: Connection
    namespace: str
    """The namespace of the requests. "" means the default namespace."""
    timeout_s: float
    """The timeout for calls that do not specify one."""
    lanes: dict[Any, Any] = field(default_factory=dict)
    """The queues in which `coalescing` collects concurrent calls into batches."""
    _holder: str = ""

    @property
    def world(self) -> World:
        return self.connection.world

    def build_request[**P, RequestT](self, make: Callable[P, RequestT], *args: P.args, **kwargs: P.kwargs) -> RequestT:
        """Build a request, and fill in this caller's namespace unless `namespace` or `all_namespaces` is given."""
        has_namespace = "namespace" in cast("type[Message]", make).DESCRIPTOR.fields_by_name
        if has_namespace and not kwargs.get("namespace") and not kwargs.get("all_namespaces"):
            kwargs["namespace"] = self.namespace
        return build_message("", make, *args, **kwargs)

    async def mutate[MutationT: _Mutation, ResponseT, **P](
        self,
        select: Unary[MutationT, ResponseT],
        timeout: float | None,
        make: Callable[P, MutationT],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Reply[ResponseT]:
        """Build and send a request that changes the cluster's state, adding a request id if it has none."""
        request = self.build_request(make, *args, **kwargs)
        if not request.request_id:
            request.request_id = self.world.new_request_id()
        return await self.connection.call(select, request, timeout_s=self.resolve_timeout_s(timeout), mutates=True)

    async def read[RequestT, ResponseT, **P](
        self,
        select: Unary[RequestT, ResponseT],
        timeout: float | None,
        make: Callable[P, RequestT],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Reply[ResponseT]:
        """Build and send a read-only request."""
        request = self.build_request(make, *args, **kwargs)
        return await self.connection.call(select, request, timeout_s=self.resolve_timeout_s(timeout), mutates=False)

    def build_listing[MessageT: Message, ResponseT, ItemT](
        self,
        select: Unary[MessageT, ResponseT],
        timeout: float | None,
        request: Callable[[], MessageT],
        items: Callable[[Reply[ResponseT]], tuple[ItemT, ...]],
        page_size: int,
        *,
        reach: Callable[[ResponseT], tuple[int, int]] = lambda _: (0, 0),
        places: Callable[[ResponseT], tuple[PlacePreview, ...]] = lambda _: (),
    ) -> Listing[ItemT]:
        """Return a `Listing` that fetches the pages of a list RPC.

        Args:
            select: A function that picks the RPC from a node's stubs.
            timeout: The timeout for each page.
            request: A function that builds the request without page size and token. It is called for each page, so an
                invalid filter raises only when the list is read.
            items: A function that extracts the items from a reply.
            page_size: The number of items to request for each page.
            reach: A function that extracts `record_since_ms` and `record_since_wall_ms` from a response.
            places: A function that extracts `Page.places` from a response.
        """

        async def fetch_page(size: int, token: str) -> Page[ItemT]:
            paged = request()
            paged.MergeFrom(build_message("", type(paged), page_size=size, page_token=token))
            reply = await self.connection.call(select, paged, timeout_s=self.resolve_timeout_s(timeout), mutates=False)
            next_page_token = cast("_PageResponse", reply.message).next_page_token
            return Page(items(reply), next_page_token, *reach(reply.message), places=places(reply.message))

        return Listing(fetch_page, page_size)

    def resolve_timeout_s(self, timeout: float | None) -> float:
        """Return `timeout` in seconds, or the default timeout if it is None."""
        return self.timeout_s if timeout is None else to_seconds(timeout, "timeout")

    def set_default_holder(self, holder: str) -> None:
        """Set the default holder name for all later calls and blocks. `lease exec --holder` uses this."""
        self._holder = holder

    async def default_holder(self, timeout: float | None) -> str:
        """Return the default holder name, which is determined on first use and cached. See `Truck.default_holder`."""
        if not self._holder:
            allowed: Sequence[str] = ()
            if self.connection.has_credentials:
                try:
                    who = await self.read(lambda stubs: stubs.access.WhoAmI, timeout, access_pb2.WhoAmIRequest)
                except (DeadlineExceeded, OutcomeUnknown) as error:
                    # The mutation that needs the name has certainly not been applied.
                    raise Unavailable(error.message) from error
                allowed = who.message.grant.holders
            names = [each[:-1] + default_holder_name() for each in allowed if each.endswith("*")]
            candidates = names or allowed
            self._holder = next(iter(candidates), default_holder_name())
        return self._holder


class Service(ShortTracebacks):
    """The base class for a group of related calls, such as `truck.sessions`."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller


class Openable(ShortTracebacks):
    """A mixin that lets an asynchronous context manager be used without `async with`, as in a notebook.

    Awaiting the object opens it, and `close` closes it.
    """

    def __await__(self) -> Generator[Any, None, Self]:
        return cast("AbstractAsyncContextManager[Self]", self).__aenter__().__await__()

    async def close(self) -> None:
        """Close this object, exactly as leaving its `async with` block would."""
        await cast("AbstractAsyncContextManager[Self]", self).__aexit__(None, None, None)


def on_client_thread[MethodT: Callable[..., Coroutine[Any, Any, Any]]](method: MethodT) -> MethodT:
    """Decorate an async method so that it runs entirely on the client's thread.

    Use this for methods that share state with the heartbeats. The method's object must have a `_caller` attribute.
    """

    @wraps(method)
    async def run_on_client_thread(self: Any, *args: Any, **kwargs: Any) -> Any:
        return await self._caller.connection.run(method(self, *args, **kwargs))

    return cast("MethodT", run_on_client_thread)


def hide_attributes[ItemT](*names: str) -> Callable[[type[ItemT]], type[ItemT]]:
    """Return a class decorator that hides these internal attributes from `dir`, and so from interactive completion."""

    def decorate(kind: Any) -> Any:
        kind.__dir__ = lambda self: [name for name in object.__dir__(self) if name not in names]
        return kind

    return decorate


def attribute_placeholder[ItemT](kind: type[ItemT]) -> ItemT:
    """Return a class-level placeholder for an attribute of type `kind` that `__init__` sets.

    `unittest.mock.create_autospec` only finds attributes that exist on the class.
    """
    return cast("ItemT", kind)


def to_read_consistency(*, stale: bool) -> header_pb2.ReadConsistency.ValueType:
    """Return the API's read consistency for the `stale` argument of a call."""
    return header_pb2.READ_CONSISTENCY_STALE if stale else header_pb2.READ_CONSISTENCY_LINEARIZABLE

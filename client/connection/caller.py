"""Builds the client's requests, sends them through the connection, and pages through lists.

Every mutation carries a request id. A value that protobuf cannot store (a number out of range, text that is not UTF-8)
raises `InvalidArgument` with the field's name. The server checks all other bounds.
"""

import asyncio
import datetime as dt
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field
from functools import wraps
from typing import Any, Generic, ParamSpec, Protocol, Self, TypeVar, cast

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from garbagetruck.base.durations import DurationError, parse_duration_ms
from garbagetruck.base.levels import remedy_for_low_level
from garbagetruck.client.connection import Connection, Reply, Unary
from garbagetruck.client.connection.process import refuse_if_forked
from garbagetruck.client.connection.tracebacks import ShortTracebacks
from garbagetruck.client.errors import (
    DeadlineExceeded,
    FeatureNotBuilt,
    FeatureNotEnabled,
    OutcomeUnknown,
    Unauthenticated,
    Unavailable,
    invalid,
)
from garbagetruck.client.world import World, own_holder
from garbagetruck.v1 import access_pb2, cluster_pb2, header_pb2

P = ParamSpec("P")
MadeT = TypeVar("MadeT")

MIN_MAX: Mapping[int, tuple[int, int]] = {
    FieldDescriptor.TYPE_INT32: (-(1 << 31), (1 << 31) - 1),
    FieldDescriptor.TYPE_INT64: (-(1 << 63), (1 << 63) - 1),
    FieldDescriptor.TYPE_UINT64: (0, (1 << 64) - 1),
}
"""The range of each integer type."""


def build_message(at: str, make: Callable[P, MadeT], *args: P.args, **kwargs: P.kwargs) -> MadeT:
    """Build the message for the request's field `at`; an empty `at` means the request itself.

    Raises `InvalidArgument` with the field, the problem, and what can be sent.
    """
    try:
        return make(*args, **kwargs)
    except (TypeError, ValueError) as error:
        name, value = _rejected_field(make, kwargs)
        raise invalid(".".join(filter(None, (at, name))), _problem(make, name, value, error)) from error


def seconds(duration: Any, field: str) -> float:
    """Read a `Duration` in any of its forms. Raises `InvalidArgument`."""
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


def _rejected_field(make: Callable[..., object], fields: Mapping[str, object]) -> tuple[str, object]:
    """Find the first field that protobuf rejects on its own. The name is empty if there is none."""
    for name, value in fields.items():
        try:
            make(**{name: value})
        except (TypeError, ValueError):
            return name, value
    return "", None


def _problem(make: Any, name: str, value: object, error: Exception) -> str:
    if isinstance(error, TypeError) and name:
        for key, each in value.items() if isinstance(value, Mapping) else ():
            if not (isinstance(key, str) and isinstance(each, str)):
                return f"{key!r} is {each!r}, but keys and values are strings; write {str(key)!r}: {str(each)!r}"
        is_text = make.DESCRIPTOR.fields_by_name[name].type == FieldDescriptor.TYPE_STRING
        return f"cannot be of type {type(value).__name__}" + ("; write it as a string" if is_text else "")
    if isinstance(error, UnicodeEncodeError):
        return f"{error.object!r} cannot be written as UTF-8; write it in characters of Unicode"
    if isinstance(value, int):
        bounds = MIN_MAX.get(make.DESCRIPTOR.fields_by_name[name].type)
        if bounds is not None:
            bound = f"at most {bounds[1]}" if value > bounds[1] else f"at least {bounds[0]}"
            return f"is {value}, more than can be sent; write {bound}, which the server may bound further"
    return str(error)


# -- Calls and lists ---------------------------------------------------------------------------------------------------


class _Mutation(Protocol):
    request_id: str


class _PageResponse(Protocol):
    next_page_token: str


MutationT = TypeVar("MutationT", bound=_Mutation)
MessageT = TypeVar("MessageT", bound=Message)
RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")
ItemT = TypeVar("ItemT")
MethodT = TypeVar("MethodT", bound=Callable[..., Coroutine[Any, Any, Any]])


@dataclass(frozen=True, slots=True)
class Page(Generic[ItemT]):
    """A part of a list."""

    items: tuple[ItemT, ...]
    next_page_token: str
    """The token of the next page; empty on the last page."""
    record_since_ms: int = 0
    """Only in the record of deletions: how far back it reaches, in cluster time; 0: it is empty."""
    record_since_wall_ms: int = 0
    """The same in milliseconds since 1970; 0: not known."""


class Listing(ShortTracebacks, Generic[ItemT]):
    """A list on the cluster. `async for` goes through all of it, page by page; `page` gets one page."""

    def __init__(self, fetch: Callable[[int, str], Awaitable[Page[ItemT]]], page_size: int) -> None:
        self._fetch = fetch
        self._page_size = page_size

    async def page(self, page_token: str = "") -> Page[ItemT]:
        """Get the page that an earlier page's `next_page_token` names. Without a token, get the first."""
        return await self._fetch(self._page_size, page_token)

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
    """A connection bound to one namespace."""

    connection: Connection
    namespace: str
    """Empty: the default one."""
    timeout_s: float
    """The default for calls without a timeout."""
    lanes: dict[Any, Any] = field(default_factory=dict)
    """The state of `coalescing`."""
    _holder: str = ""

    @property
    def world(self) -> World:
        return self.connection.world

    def request(self, make: Callable[P, RequestT], *args: P.args, **kwargs: P.kwargs) -> RequestT:
        """Build a request. If it can name a namespace, and names neither one nor all, it gets this caller's."""
        has_namespace = "namespace" in cast("type[Message]", make).DESCRIPTOR.fields_by_name
        if has_namespace and not kwargs.get("namespace") and not kwargs.get("all_namespaces"):
            kwargs["namespace"] = self.namespace
        return build_message("", make, *args, **kwargs)

    async def mutate(
        self,
        select: Unary[MutationT, ResponseT],
        timeout: float | None,
        make: Callable[P, MutationT],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Reply[ResponseT]:
        """Build and send a mutation. It gets a request id unless it has one."""
        request = self.request(make, *args, **kwargs)
        if not request.request_id:
            request.request_id = self.world.new_request_id()
        return await self.connection.call(select, request, timeout_s=self.within_s(timeout), mutates=True)

    async def read(
        self,
        select: Unary[RequestT, ResponseT],
        timeout: float | None,
        make: Callable[P, RequestT],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Reply[ResponseT]:
        """Build and send a request that changes nothing."""
        request = self.request(make, *args, **kwargs)
        return await self.connection.call(select, request, timeout_s=self.within_s(timeout), mutates=False)

    def listing(
        self,
        select: Unary[MessageT, ResponseT],
        timeout: float | None,
        request: Callable[[], MessageT],
        items: Callable[[Reply[ResponseT]], tuple[ItemT, ...]],
        page_size: int,
        *,
        reach: Callable[[ResponseT], tuple[int, int]] = lambda _: (0, 0),
    ) -> Listing[ItemT]:
        """Page through a list method. `request` builds the request but for its page size and token.

        It is called for each page, so an invalid filter raises where the list is read. `reach` gives a page's
        `record_since_ms` and `record_since_wall_ms`.
        """

        async def fetch(size: int, token: str) -> Page[ItemT]:
            paged = request()
            paged.MergeFrom(build_message("", type(paged), page_size=size, page_token=token))
            answer = await self.connection.call(select, paged, timeout_s=self.within_s(timeout), mutates=False)
            return Page(items(answer), cast("_PageResponse", answer.message).next_page_token, *reach(answer.message))

        return Listing(fetch, page_size)

    def within_s(self, timeout: float | None) -> float:
        return self.timeout_s if timeout is None else seconds(timeout, "timeout")

    async def require_level(self, level: int, feature: str, timeout: float | None) -> float:
        """Raise `FeatureNotEnabled` if a node might ignore the field `feature`. Returns what is left of the timeout."""
        refuse_if_forked()
        within_s = self.within_s(timeout)
        if (self.connection.feature_level or 0) >= level:
            return within_s
        loop = asyncio.get_running_loop()
        deadline = loop.time() + within_s
        try:
            response = await self._ask_first(
                lambda stubs: stubs.cluster.ListMembers, within_s, cluster_pb2.ListMembersRequest
            )
        except Unauthenticated:  # such a node knows the field, and must see the call as a sign of life (I12)
            return deadline - loop.time()
        if response.header.feature_level < level:
            voters = [each for each in response.members if each.role != cluster_pb2.MEMBER_ROLE_LEARNER]
            raise FeatureNotEnabled(f"{feature} needs feature level {level}; {remedy_for_low_level(voters)}")
        return deadline - loop.time()

    def set_default_holder(self, holder: str) -> None:
        """Name the holder of all later calls and blocks, as `lease exec --holder` does."""
        self._holder = holder

    async def default_holder(self, timeout: float | None) -> str:
        """See `Truck.default_holder`."""
        if not self._holder:
            allowed: Sequence[str] = ()
            if self.connection.has_credentials:
                with suppress(FeatureNotBuilt):
                    who = await self._ask_first(lambda stubs: stubs.access.WhoAmI, timeout, access_pb2.WhoAmIRequest)
                    allowed = who.grant.holders
            names = [each[:-1] + own_holder() for each in allowed if each.endswith("*")]
            self._holder = next(iter(names or allowed), own_holder())
        return self._holder

    async def _ask_first(
        self, select: Unary[RequestT, ResponseT], timeout: float | None, make: Callable[[], RequestT]
    ) -> ResponseT:
        """Read what a mutation depends on. If that gets no answer, the mutation was certainly not applied."""
        try:
            return (await self.read(select, timeout, make)).message
        except (DeadlineExceeded, OutcomeUnknown) as error:
            raise Unavailable(error.message) from error


class Service(ShortTracebacks):
    """A group of calls."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller


class Openable(ShortTracebacks):
    """Lets a context manager be used without a block, as in a notebook: `await` opens it, and `close` closes it."""

    def __await__(self) -> Generator[Any, None, Self]:
        return cast("AbstractAsyncContextManager[Self]", self).__aenter__().__await__()

    async def close(self) -> None:
        """Do what leaving `async with` does."""
        await cast("AbstractAsyncContextManager[Self]", self).__aexit__(None, None, None)


def on_client_thread(method: MethodT) -> MethodT:
    """Run a whole method in `Connection.run`, because heartbeats use the same state. Its object needs a `_caller`."""

    @wraps(method)
    async def moved(self: Any, *args: Any, **kwargs: Any) -> Any:
        return await self._caller.connection.run(method(self, *args, **kwargs))

    return cast("MethodT", moved)


def hiding(*names: str) -> Callable[[type[ItemT]], type[ItemT]]:
    """Keep attributes that only the client itself uses out of `dir`, and so out of interactive completion."""

    def decorate(kind: Any) -> Any:
        kind.__dir__ = lambda self: [name for name in object.__dir__(self) if name not in names]
        return kind

    return decorate


def declared(kind: type[ItemT]) -> ItemT:
    """Declare an attribute that `__init__` sets to a `kind`, so that `create_autospec` finds it on the class."""
    return cast("ItemT", kind)


def consistency(*, stale: bool) -> header_pb2.ReadConsistency.ValueType:
    return header_pb2.READ_CONSISTENCY_STALE if stale else header_pb2.READ_CONSISTENCY_LINEARIZABLE

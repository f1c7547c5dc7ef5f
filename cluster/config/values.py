"""The kinds of setting values. Each kind's `parse` converts a raw value and checks its bounds.

Invariants:

- A value that `parse` returns is within its bounds. Otherwise the error says what is wrong and what to write.
- Text from a variable or a flag follows the same rules as a value in a file.
- No error message and no shown value contains a secret.
"""

import ipaddress
import json
import re
import reprlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Generic, TypeVar

from typing_extensions import override

from garbagetruck.base.addresses import is_loopback, join_address, split_address
from garbagetruck.base.durations import DurationError, format_duration, parse_duration_ms
from garbagetruck.base.problems import ProblemError
from garbagetruck.base.reading import TextError, check_value
from garbagetruck.cluster.secret import Secret
from garbagetruck.storage.postgres.settings import PostgresSettings

ROUTES_MAX = 64
HOSTS_MAX = 64
NAME_LENGTH_MAX = 64
ValueT = TypeVar("ValueT")
_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]*[A-Za-z0-9])?", re.ASCII)
_HOST = re.compile(r"(?!-)[A-Za-z0-9-]{1,63}(?:\.[A-Za-z0-9-]{1,63})*(?<!-)", re.ASCII)
_WHOLE = re.compile(r"[+-]?[0-9]{1,18}", re.ASCII)
_PLUS_BEFORE_PORT = re.compile(r":\+(?=[0-9]+\Z)")  # a port may have a sign, like any whole number here
_SIZE = re.compile(r"([0-9]{1,15}) ?(?:([KMGT])iB?)?", re.ASCII)
_DECIMAL = re.compile(r"[+-]?[0-9]{1,9}(?:\.[0-9]{1,9})?", re.ASCII)


class InvalidValueError(ProblemError, ValueError):
    """A value is not what its setting takes. `problem` says what is wrong, `remedy` what to write instead.

    `at` is what to append to the setting's key where only a part of its value is at fault, as in `[1].api`.
    """

    def __init__(self, problem: str, remedy: str, *, at: str = "") -> None:
        super().__init__(problem, remedy)
        self.at = at


@contextmanager
def within(part: str) -> Iterator[None]:
    """Attribute an `InvalidValueError` to a part of the value, such as `[1]` or `.api`."""
    try:
        yield
    except InvalidValueError as error:
        error.at = part + error.at
        raise


@dataclass(frozen=True, slots=True)
class Address:
    """A host and a TCP port. An IPv6 host is held without its brackets."""

    host: str
    port: int

    @override
    def __str__(self) -> str:
        return join_address(self.host, self.port)

    @property
    def place(self) -> str:
        """The canonical text, in which `localhost` and 127.0.0.1 are equal."""
        return f"127.0.0.1:{self.port}" if self.host == "localhost" else str(self)

    @property
    def is_loopback(self) -> bool:
        """Whether the address can only refer to this machine."""
        return is_loopback(self.host)


def parse_address(text: object) -> Address:
    """Read `host:port` or `[ipv6]:port`. Raises `InvalidValueError`."""
    remedy = "write host:port with a port from 1 to 65535, as in 127.0.0.1:7101 or [::1]:7101"
    refusal = InvalidValueError(f"{text!r} is not an address", remedy)
    if not isinstance(text, str):
        raise refusal
    try:
        host, port = split_address(_PLUS_BEFORE_PORT.sub(":", text))
        if text.startswith("["):
            ipaddress.IPv6Address(host)
    except ValueError as error:
        raise refusal from error
    if not text.startswith("[") and not _HOST.fullmatch(host):
        raise refusal
    return Address(host, port)


def as_toml(value: object) -> str:
    """Format a value as TOML on one line. A `Secret` is hidden."""
    match value:
        case Mapping():
            pairs = ", ".join(f"{key} = {as_toml(each)}" for key, each in value.items())
            return f"{{ {pairs} }}" if pairs else "{}"
        case list() | tuple():
            return f"[{', '.join(map(as_toml, value))}]"
        case int() | float():
            return str(value).lower()
        case _:
            return json.dumps(str(value), ensure_ascii=False)


@dataclass(frozen=True, slots=True)
class ValueKind(Generic[ValueT]):
    """The values that a setting takes. `takes` and `bounds` describe them in the reference."""

    takes: str
    bounds: str
    parse: Callable[[object], ValueT]
    """Converts a TOML value or a text. Raises `InvalidValueError`."""
    unparse: Callable[[Any], object] = lambda value: value
    """Converts back, where `as_toml` cannot format the value itself."""

    def show(self, value: ValueT) -> str:
        return as_toml(self.unparse(value))


def whole(minimum: int, maximum: int, unit: str = "number") -> ValueKind[int]:
    remedy = f"write a whole number from {minimum} to {maximum}"

    def parse(raw: object) -> int:
        if isinstance(raw, str) and _WHOLE.fullmatch(raw.strip()):
            raw = int(raw)
        elif isinstance(raw, str) and raw.strip().lstrip("+-").isdecimal():
            raise InvalidValueError(f"{reprlib.repr(raw)} is out of bounds", remedy)  # longer than any number here
        if not isinstance(raw, int) or isinstance(raw, bool):
            raise InvalidValueError(f"{reprlib.repr(raw)} is not a whole number", remedy)
        if not minimum <= raw <= maximum:
            raise InvalidValueError(f"{raw} is out of bounds", remedy)
        return raw

    return ValueKind(unit, f"{minimum} to {maximum}", parse)


def share(minimum: float, maximum: float) -> ValueKind[float]:
    remedy = f"write a number from {minimum} to {maximum}, as in 0.25"

    def parse(raw: object) -> float:
        if isinstance(raw, str) and _DECIMAL.fullmatch(raw.strip()):
            raw = float(raw)
        if not isinstance(raw, int | float) or isinstance(raw, bool):
            raise InvalidValueError(f"{raw!r} is not a number", remedy)
        if not minimum <= raw <= maximum:
            raise InvalidValueError(f"{raw} is out of bounds", remedy)
        return float(raw)

    return ValueKind("share", f"{minimum} to {maximum}", parse)


def duration(minimum_ms: int, maximum_ms: int) -> ValueKind[int]:
    """A duration is written with its unit, and parsed into milliseconds."""
    bounds = f"{format_duration(minimum_ms)} to {format_duration(maximum_ms)}"
    remedy = f"write a duration from {bounds} with its unit, as in 1500ms, 30s, 5m, 2h, 7d or 2w"

    def parse(raw: object) -> int:
        if not isinstance(raw, str):
            raise InvalidValueError(f"{raw!r} has no unit", remedy)
        try:
            duration_ms = parse_duration_ms(raw)
        except DurationError as error:
            raise InvalidValueError(f"{reprlib.repr(raw)} is not a duration", remedy) from error
        if not minimum_ms <= duration_ms <= maximum_ms:
            raise InvalidValueError(f"{raw} is out of bounds", remedy)
        return duration_ms

    return ValueKind("duration", bounds, parse, format_duration)


def size(minimum_mib: int) -> ValueKind[int]:
    """A size is written in bytes or with a binary unit, and parsed into bytes."""
    remedy = f"write at least {minimum_mib}MiB, as in 512MiB or 4GiB"

    def parse(raw: object) -> int:
        if not (matched := _SIZE.fullmatch(str(raw))):
            raise InvalidValueError(f"{reprlib.repr(raw)} is not a size", remedy)
        size_bytes = int(matched[1]) << 10 * " KMGT".index(matched[2] or " ")
        if size_bytes < minimum_mib << 20:
            raise InvalidValueError(f"{raw} is out of bounds", remedy)
        return size_bytes

    return ValueKind("size", f"from `{minimum_mib}MiB`; bytes, or with `MiB` or `GiB`", parse)


def choice(*choices: str) -> ValueKind[str]:
    def parse(raw: object) -> str:
        if raw not in choices:
            raise InvalidValueError(f"{raw!r} is not known", f"choose one of {', '.join(choices)}")
        return str(raw)

    return ValueKind("word", ", ".join(f"`{each}`" for each in choices), parse)


def _parse_name(raw: object) -> str:
    if not isinstance(raw, str) or len(raw) > NAME_LENGTH_MAX or not _NAME.fullmatch(raw):
        remedy = f"use 1 to {NAME_LENGTH_MAX} letters, digits, dots, underscores and dashes"
        raise InvalidValueError(f"{raw!r} is not a name", remedy)
    return raw


def _parse_path(of: str, raw: object) -> Path:
    if not isinstance(raw, str) or not raw or "\0" in raw:
        raise InvalidValueError(f"{raw!r} is not a path", f"write the path of a {of}")
    return Path(raw)


def _parse_switch(raw: object) -> bool:
    if isinstance(raw, str) and raw.strip() in {"true", "false"}:
        return raw.strip() == "true"
    if not isinstance(raw, bool):
        raise InvalidValueError(f"{raw!r} is neither true nor false", "write true or false")
    return raw


def _parse_postgres_address(raw: object) -> Secret:
    """The address is a secret, because it may contain a password."""
    remedy = "write postgresql://USER@HOST:PORT/DATABASE, and the password into storage.password_file"
    if not isinstance(raw, str):
        raise InvalidValueError("the value is not text", remedy)
    try:
        PostgresSettings(dsn=raw)
    except ValueError as error:
        raise InvalidValueError(str(error), remedy) from None
    return Secret(raw)


def _parse_routes(raw: object) -> Mapping[str, Address]:
    remedy = 'write the member\'s id and where this node reaches it, as in ["n2=10.0.0.2:7301"]'
    found: dict[str, Address] = {}
    for row in list_of(raw, ROUTES_MAX, remedy):
        member, equals, address = (row if isinstance(row, str) else "").partition("=")
        if not equals:
            raise InvalidValueError(f"{row!r} is not a route", remedy)
        if member in found:
            raise InvalidValueError(f"there are two routes to {member}", remedy)
        found[_parse_name(member)] = parse_address(address)
    return found


def _parse_hosts(raw: object) -> tuple[str, ...]:
    remedy = 'write names or IP addresses without a port, as in ["truck.example.org"]'
    hosts = tuple(str(row).strip("[]").lower() for row in list_of(raw, HOSTS_MAX, remedy))
    for host in hosts:
        try:
            parse_address(str(Address(host, 1)))
        except InvalidValueError:
            raise InvalidValueError(f"{host!r} is not a host", remedy) from None
    return hosts


def from_json(raw: object, remedy: str) -> object:
    """Decode a list or table from a variable or a flag. One from a file is already decoded."""
    try:
        value = json.loads(raw) if isinstance(raw, str) else raw
        check_value(value)
    except TextError as error:
        raise InvalidValueError(f"the text {error.problem}", remedy) from error
    except (ValueError, RecursionError) as error:
        remedy = f"in a file {remedy}; elsewhere write the same as JSON"
        raise InvalidValueError("the text is not JSON", remedy) from error
    return value


def list_of(raw: object, rows_max: int, remedy: str) -> Sequence[object]:
    rows = from_json(raw, remedy)
    if not isinstance(rows, list | tuple):
        raise InvalidValueError("the value is not a list", remedy)
    if len(rows) > rows_max:
        raise InvalidValueError(f"{len(rows)} entries are too many", f"name at most {rows_max}")
    return rows


NAME = ValueKind("text", f"1 to {NAME_LENGTH_MAX} letters, digits, `.`, `_`, `-`", _parse_name)
ADDRESS = ValueKind("address", "`host:port`, port 1 to 65535", parse_address)
FILE = ValueKind("path", "", partial(_parse_path, "file"))
FOLDER = ValueKind("path", "", partial(_parse_path, "folder"))
HOSTS = ValueKind("list", f"up to {HOSTS_MAX} names or IP addresses", _parse_hosts)
SWITCH = ValueKind("switch", "`true`, `false`", _parse_switch)
POSTGRES_ADDRESS = ValueKind(
    "address",
    "`postgresql://USER@HOST:PORT/DATABASE?…`",
    _parse_postgres_address,
    lambda secret: PostgresSettings(dsn=secret.value).described,
)
ROUTES = ValueKind(
    "list",
    f'up to {ROUTES_MAX} of `"MEMBER=HOST:PORT"`',
    _parse_routes,
    lambda routes: [f"{member}={address}" for member, address in routes.items()],
)

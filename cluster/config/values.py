"""The types of values that settings can have. Each `ValueKind` parses a raw value and checks its bounds.

Invariants:

- A value that `parse` returns is within its bounds. Otherwise the error says what is wrong, and what to write instead.
- Text from an environment variable or a flag follows the same rules as a value in a file.
- Neither an error message nor a formatted value ever contains a secret.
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
from typing import Any, override

from garbagetruck.base.addresses import is_loopback, join_address, split_address
from garbagetruck.base.durations import DurationError, format_duration, parse_duration_ms
from garbagetruck.base.problems import ProblemError
from garbagetruck.base.reading import TextError, check_parsed_value_limits, convert_recursion_error
from garbagetruck.cluster.secret import Secret
from garbagetruck.storage.postgres.settings import PostgresSettings

ROUTES_MAX = 64
HOSTS_MAX = 64
NAME_LENGTH_MAX = 64
_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]*[A-Za-z0-9])?", re.ASCII)
_HOST = re.compile(r"(?!-)[A-Za-z0-9-]{1,63}(?:\.[A-Za-z0-9-]{1,63})*(?<!-)", re.ASCII)
_WHOLE = re.compile(r"[+-]?[0-9]{1,18}", re.ASCII)
_PLUS_BEFORE_PORT = re.compile(r":\+(?=[0-9]+\Z)")  # a port may have a plus sign, as other integers may
_SIZE = re.compile(r"([0-9]{1,15}) ?(?:([KMGT])iB?)?", re.ASCII)
_SIZE_UNITS = {"": 1, "K": 1024, "M": 1024**2, "G": 1024**3, "T": 1024**4}
_DECIMAL = re.compile(r"[+-]?[0-9]{1,9}(?:\.[0-9]{1,9})?", re.ASCII)


class InvalidValueError(ProblemError, ValueError):
    """A setting has an invalid value. `problem` says what is wrong, and `remedy` says what to write instead.

    If only a part of the value is invalid, `at` is the path to that part, such as `[1].api`. It is appended to the
    setting's key in messages.
    """

    def __init__(self, problem: str, remedy: str, *, at: str = "") -> None:
        super().__init__(problem, remedy)
        self.at = at


@contextmanager
def prefix_error_location(part: str) -> Iterator[None]:
    """Prefix `part`, such as `[1]` or `.api`, to the location of any `InvalidValueError` that the block raises."""
    try:
        yield
    except InvalidValueError as error:
        error.at = part + error.at
        raise


@dataclass(frozen=True, slots=True)
class Address:
    """A host and a TCP port. An IPv6 host is stored without its brackets."""

    host: str
    port: int

    @override
    def __str__(self) -> str:
        return join_address(self.host, self.port)

    @property
    def normalized(self) -> str:
        """The address as text for comparisons, with `localhost` normalised to 127.0.0.1."""
        return f"127.0.0.1:{self.port}" if self.host == "localhost" else str(self)

    @property
    def is_loopback(self) -> bool:
        """True if the host is a loopback address, which other machines cannot reach."""
        return is_loopback(self.host)


def parse_address(text: object) -> Address:
    """Parse `host:port` or `[ipv6]:port`. Raise `InvalidValueError` if the text is not a valid address."""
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
    """Format a value as TOML on one line. The content of a `Secret` is hidden."""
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
class ValueKind[ValueT]:
    """The type of a setting's value, with the functions that parse and format it.

    `takes` and `bounds` describe the type and its allowed range in docs/reference/configuration.md.
    """

    takes: str
    bounds: str
    parse: Callable[[object], ValueT]
    """Converts a TOML value or a string to the setting's type, or raises `InvalidValueError`."""
    unparse: Callable[[Any], object] = lambda value: value
    """Converts a parsed value back to plain data, for values that `as_toml` cannot format directly."""

    def show(self, value: ValueT) -> str:
        """Format a parsed value as TOML."""
        return as_toml(self.unparse(value))


def whole_number(minimum: int, maximum: int, unit: str = "number") -> ValueKind[int]:
    """Return the `ValueKind` for an integer from `minimum` to `maximum`. `unit` names it in the documentation."""
    remedy = f"write a whole number from {minimum} to {maximum}"

    def parse(raw: object) -> int:
        if isinstance(raw, str) and _WHOLE.fullmatch(raw.strip()):
            raw = int(raw)
        elif isinstance(raw, str) and raw.strip().lstrip("+-").isdecimal():
            raise InvalidValueError(f"{reprlib.repr(raw)} is out of bounds", remedy)  # it has more than 18 digits
        if not isinstance(raw, int) or isinstance(raw, bool):
            raise InvalidValueError(f"{reprlib.repr(raw)} is not a whole number", remedy)
        if not minimum <= raw <= maximum:
            raise InvalidValueError(f"{raw} is out of bounds", remedy)
        return raw

    return ValueKind(unit, f"{minimum} to {maximum}", parse)


def fraction(minimum: float, maximum: float) -> ValueKind[float]:
    """Return the `ValueKind` for a fraction, such as 0.25, from `minimum` to `maximum`."""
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
    """Return the `ValueKind` for a duration, which is written with a unit and parsed into milliseconds."""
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
    """Return the `ValueKind` for a size, which is written in bytes or with a binary unit, and parsed into bytes."""
    remedy = f"write at least {minimum_mib}MiB, as in 512MiB or 4GiB"

    def parse(raw: object) -> int:
        if not (matched := _SIZE.fullmatch(str(raw))):
            raise InvalidValueError(f"{reprlib.repr(raw)} is not a size", remedy)
        size_bytes = int(matched[1]) * _SIZE_UNITS[matched[2] or ""]
        if size_bytes < minimum_mib * _SIZE_UNITS["M"]:
            raise InvalidValueError(f"{raw} is out of bounds", remedy)
        return size_bytes

    return ValueKind("size", f"from `{minimum_mib}MiB`; bytes, or with `MiB` or `GiB`", parse)


def choice(*choices: str) -> ValueKind[str]:
    """Return the `ValueKind` for a string that must be one of `choices`."""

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


def _parse_path(file_or_folder: str, raw: object) -> Path:
    if not isinstance(raw, str) or not raw or "\0" in raw:
        raise InvalidValueError(f"{raw!r} is not a path", f"write the path of a {file_or_folder}")
    return Path(raw)


def _parse_boolean(raw: object) -> bool:
    if isinstance(raw, str) and raw.strip() in {"true", "false"}:
        return raw.strip() == "true"
    if not isinstance(raw, bool):
        raise InvalidValueError(f"{raw!r} is neither true nor false", "write true or false")
    return raw


def _parse_postgres_address(raw: object) -> Secret:
    """Validate a PostgreSQL URI, and return it as a `Secret`, because it may contain a password."""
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
    for row in parse_list(raw, ROUTES_MAX, remedy):
        text = row if isinstance(row, str) else ""
        member, equals, address = text.partition("=")
        if not equals:
            raise InvalidValueError(f"{row!r} is not a route", remedy)
        if member in found:
            raise InvalidValueError(f"there are two routes to {member}", remedy)
        found[_parse_name(member)] = parse_address(address)
    return found


def _parse_hosts(raw: object) -> tuple[str, ...]:
    remedy = 'write names or IP addresses without a port, as in ["truck.example.org"]'
    hosts = tuple(str(row).strip("[]").lower() for row in parse_list(raw, HOSTS_MAX, remedy))
    for host in hosts:
        try:
            parse_address(str(Address(host, 1)))
        except InvalidValueError:
            raise InvalidValueError(f"{host!r} is not a host", remedy) from None
    return hosts


def decode_json(raw: object, remedy: str) -> object:
    """Decode `raw` as JSON if it is a string, as in a variable or a flag. Check the size and depth of the result."""
    try:
        with convert_recursion_error():
            value = json.loads(raw) if isinstance(raw, str) else raw
        check_parsed_value_limits(value)
    except TextError as error:
        raise InvalidValueError(f"the text {error.problem}", remedy) from error
    except ValueError as error:
        remedy = f"in a file, {remedy}; in a variable or a flag, write the same as JSON"
        raise InvalidValueError("the text is not JSON", remedy) from error
    return value


def parse_list(raw: object, rows_max: int, remedy: str) -> Sequence[object]:
    """Return `raw` as a list, decoding JSON if needed.

    Raise `InvalidValueError` if it is not a list, or is too long.
    """
    rows = decode_json(raw, remedy)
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
SWITCH = ValueKind("switch", "`true`, `false`", _parse_boolean)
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

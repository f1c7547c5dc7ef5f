"""Parses and formats the two settings that are tables: the cluster's members and the cleanup handlers.

They are given as TOML tables, or as JSON in an environment variable or a flag. Member ids and addresses must be unique.
A handler option whose key looks like a credential is held as a `Secret`, and is never displayed. Each handler validates
its own options when the node is built.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from garbagetruck.cluster.config.executor import LONG_ATTEMPT_MS_MAX
from garbagetruck.cluster.config.values import (
    ADDRESS,
    NAME,
    SWITCH,
    Address,
    InvalidValueError,
    ValueKind,
    decode_json,
    duration,
    parse_list,
    prefix_error_location,
    whole_number,
)
from garbagetruck.cluster.handlers.settings import (
    ATTEMPT_TIMEOUT_MS_MAX,
    ATTEMPT_TIMEOUT_MS_MIN,
    ATTEMPTS_MAX,
    BURST_MAX,
    RATE_ATTEMPTS_MAX,
    SLOTS_MAX,
    HandlerSettings,
    Rate,
)
from garbagetruck.cluster.machine.records import EMBARGO_MS_MAX

# -- Members -----------------------------------------------------------------------------------------------------------

MEMBERS_MAX = 15
_ADDRESSES = ("api", "http", "raft", "peer")
_MEMBER: Mapping[str, ValueKind[Any]] = {"id": NAME, **dict.fromkeys(_ADDRESSES, ADDRESS)}


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberSettings:
    """One entry of `cluster.members`: a node's id, and the addresses at which others reach that node."""

    id: str
    api: Address
    http: Address
    raft: Address
    peer: Address


def _parse_known_table_values(table: Mapping[str, object], kinds: Mapping[str, ValueKind[Any]]) -> dict[str, Any]:
    """Parse the value of each key of `table` that is listed in `kinds`. Other keys are ignored."""
    values = {}
    for key, kind in kinds.items():
        if key in table:
            with prefix_error_location(f".{key}"):
                values[key] = kind.parse(table[key])
    return values


def _parse_members(raw: object) -> tuple[MemberSettings, ...]:
    remedy = "write one [[cluster.members]] table with id, api, http, raft and peer for each node"
    members: dict[str, MemberSettings] = {}
    owners: dict[str, str] = {}
    for position, row in enumerate(parse_list(raw, MEMBERS_MAX, remedy)):
        with prefix_error_location(f"[{position}]"):
            member = _parse_member(row)
            if members.setdefault(member.id, member) is not member:
                raise InvalidValueError(f"{member.id} is named twice", "give each node its own id", at=".id")
            for part in _ADDRESSES:
                address = getattr(member, part)
                if owner := owners.get(address.normalized):
                    problem = f"{address} is {owner} address already"
                    raise InvalidValueError(problem, "use a different address", at=f".{part}")
                owners[address.normalized] = f"{member.id}'s {part}"
    if not members:
        raise InvalidValueError("the list is empty", remedy)
    return tuple(members.values())


def _parse_member(row: object) -> MemberSettings:
    remedy = f"give exactly {', '.join(_MEMBER)}"
    if not isinstance(row, Mapping):
        raise InvalidValueError(f"{row!r} is not a table", remedy)
    wrong = [f"{key} is missing" for key in _MEMBER if key not in row]
    wrong += [f"{key} is not known" for key in row if key not in _MEMBER]
    if wrong:
        raise InvalidValueError(" and ".join(wrong), remedy)
    return MemberSettings(**_parse_known_table_values(row, _MEMBER))


MEMBERS = ValueKind(
    "tables",
    f"1 to {MEMBERS_MAX} tables of `id`, `api`, `http`, `raft`, `peer`; 3 or 5 are sensible",
    _parse_members,
    lambda members: [{key: getattr(each, key) for key in _MEMBER} for each in members],
)

# -- Handlers ----------------------------------------------------------------------------------------------------------

HANDLERS_MAX = 100
ATTEMPT_TIMEOUT = duration(ATTEMPT_TIMEOUT_MS_MIN, ATTEMPT_TIMEOUT_MS_MAX)
_HANDLER_REMEDY = 'write one table for each handler, as in [handlers.file] with roots = ["/srv/files"]'
_PERIODS_MS = {"s": 1_000, "m": 60_000, "h": 3_600_000}
_RATE = re.compile(r"([1-9][0-9]{0,6})/([smh])")


def _parse_rate(raw: object) -> Rate:
    """Parse a rate limit such as "20/s". Its burst defaults to the attempts that the rate allows in one second."""
    match = _RATE.fullmatch(raw) if isinstance(raw, str) else None
    if match is None or int(match[1]) > RATE_ATTEMPTS_MAX:
        remedy = f'write a number up to {RATE_ATTEMPTS_MAX} for each second, minute or hour, as in "20/s" or "100/h"'
        raise InvalidValueError(f"{raw!r} is not a rate", remedy)
    attempts = int(match[1])
    period_ms = _PERIODS_MS[match[2]]
    attempts_per_second = attempts * 1_000 // period_ms
    burst = min(BURST_MAX, max(1, attempts_per_second))
    return Rate(attempts, period_ms, burst)


def _format_rate(rate: Rate) -> str:
    return next(f"{rate.attempts}/{unit}" for unit, period_ms in _PERIODS_MS.items() if period_ms == rate.period_ms)


LIMITS: Mapping[str, ValueKind[Any]] = {
    "slots": whole_number(1, SLOTS_MAX),
    "rate": ValueKind("rate", "", _parse_rate, _format_rate),
    "burst": whole_number(1, BURST_MAX),
    "attempt_timeout": duration(ATTEMPT_TIMEOUT_MS_MIN, LONG_ATTEMPT_MS_MAX),
    "attempts": whole_number(1, ATTEMPTS_MAX),
    "embargo": duration(0, EMBARGO_MS_MAX),
    "embargo_after_success": SWITCH,
}
"""The limits that can be set for any kind of handler, by key. The cleanup executor enforces them."""


def parse_handler(name: str, table: object) -> HandlerSettings:
    """Parse one handler's table from the configuration. Raise `InvalidValueError` if it is invalid."""
    with prefix_error_location(f".{name}"):
        if not isinstance(table, Mapping):
            # The value is not quoted, because it may contain a password.
            raise InvalidValueError("its value is not a table", _HANDLER_REMEDY)
        NAME.parse(name)
        given = _parse_known_table_values(table, {"kind": NAME, **LIMITS})
        if "burst" in given:
            if "rate" not in given:
                raise InvalidValueError("a burst needs a rate", "set `rate` too, or remove `burst`", at=".burst")
            given["rate"] = replace(given["rate"], burst=given["burst"])
    return HandlerSettings(
        name=name,
        kind=given.get("kind", name),
        slots_max=given.get("slots"),
        attempt_timeout_ms=given.get("attempt_timeout"),
        attempts_max=given.get("attempts"),
        rate=given.get("rate"),
        embargo_ms=given.get("embargo"),
        embargo_after_success=given.get("embargo_after_success", True),
        options={key: value for key, value in table.items() if key not in given},
    )


def handler_to_table(handler: HandlerSettings) -> dict[str, object]:
    """Convert a handler's settings back to the table that a configuration file would have."""
    limits = {
        "slots": handler.slots_max,
        "rate": handler.rate,
        "burst": handler.rate and handler.rate.burst,
        "attempt_timeout": handler.attempt_timeout_ms,
        "attempts": handler.attempts_max,
        "embargo": handler.embargo_ms,
        "embargo_after_success": None if handler.embargo_after_success else False,
    }
    given = {key: LIMITS[key].unparse(value) for key, value in limits.items() if value is not None}
    return {"kind": handler.kind, **given, **handler.options}


def _parse_handler_tables(raw: object) -> Mapping[str, object]:
    """Return the handlers' tables by name, without parsing their contents.

    The loader calls `parse_handler` for each table separately, so that it can report an error for each handler.
    """
    tables = decode_json(raw, _HANDLER_REMEDY)
    if not isinstance(tables, Mapping):
        raise InvalidValueError("handlers is not a table", _HANDLER_REMEDY)
    if len(tables) > HANDLERS_MAX:
        raise InvalidValueError(f"{len(tables)} handlers are too many", f"register at most {HANDLERS_MAX}")
    return tables


HANDLERS = ValueKind(
    "tables",
    f"at most {HANDLERS_MAX}",
    _parse_handler_tables,
    lambda handlers: {name: handler_to_table(each) for name, each in handlers.items()},
)

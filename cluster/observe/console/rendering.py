"""Templates, and how they write names, numbers, times and links.

Invariant: users' text stays text. Every value is escaped, and characters that reorder or hide text are shown as codes.
"""

import datetime as dt
import re
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

from garbagetruck.cluster.machine import sentences
from garbagetruck.durations import format_remaining
from garbagetruck.plurals import counted
from garbagetruck.v1 import event_pb2

if TYPE_CHECKING:
    from jinja2 import Environment

FOLDER = Path(__file__).parent
INVISIBLE = re.compile("[\u061c\u200b\u200e\u200f\u2028-\u202e\u2066-\u2069\ufeff]")
CURVE_WIDTH, CURVE_HEIGHT = 60, 20


@cache
def templates() -> "Environment":
    import jinja2  # most nodes never show a page, and start faster without it

    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(FOLDER / "templates"),
        autoescape=True,
        finalize=_visible,
        undefined=jinja2.StrictUndefined,
        auto_reload=False,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.globals.update(link=link, resource_link=resource_link)
    environment.filters.update(
        number="{:,}".format, counted=counted, span=_span, moment=_moment, named=_named, curve=_curve, item=_item
    )
    environment.filters.update(due_ms=sentences.read_due_ms, outcome=_outcome)
    return environment


def link(path: str, **query: str) -> str:
    """The path with those parameters that have a value."""
    return f"{path}?{urlencode({key: value for key, value in query.items() if value})}".removesuffix("?")


def resource_link(namespace: str, name: str) -> str:
    if {"", ".", ".."} & set(name.split("/")):  # browsers and proxies would rewrite such a path
        return link(f"/r/{quote(namespace)}", name=name)
    return f"/r/{quote(namespace)}/{quote(name)}"


def word(constant: str) -> str:
    """`RESOURCE_STATE_DEAD_LETTER` as "dead letter"."""
    return " ".join(constant.lower().split("_")[2:])


def _visible(value: object) -> object:
    """Values that a form sends back pass `|e` first, which makes them markup and keeps them exact."""
    return INVISIBLE.sub(lambda found: f"\\u{ord(found[0]):04x}", value) if type(value) is str else value


def _named(message: Any, field: str) -> str:
    """An enum field in words; empty if it is not set."""
    number = getattr(message, field)
    return word(message.DESCRIPTOR.fields_by_name[field].enum_type.values_by_number[number].name) if number else ""


def _outcome(number: event_pb2.CleanupOutcome.ValueType) -> str:
    return word(event_pb2.CleanupOutcome.Name(number))


def _item(seen: Any, name: str) -> str:
    return f"{seen.namespace} {seen.generation} {seen.revision} {name}"


def _span(span_ms: int) -> str:
    return format_remaining(max(0, span_ms))


def _moment(wall_ms: int) -> str:
    try:
        return f"{dt.datetime.fromtimestamp(wall_ms // 1_000, dt.UTC):%Y-%m-%d %H:%M:%S}" if wall_ms else "unknown"
    except ValueError:
        return "after the year 9999"


def _curve(values: Sequence[int]) -> str:
    """The points of an SVG line: the newest at the right edge, zero at the bottom."""
    values = values if len(values) > 1 else [*values, *values]
    top, step = max(*values, 1), CURVE_WIDTH / (len(values) - 1)
    return " ".join(f"{x * step:.1f},{CURVE_HEIGHT * (1 - value / top):.1f}" for x, value in enumerate(values))

"""Templates, and how they write names, numbers, times and links.

Invariant: users' text stays text. Every value is escaped, and characters that reorder or hide text are shown as codes.
Only the filter `sentence` rewords anything, and names, labels, holders and targets in their own places never pass it.
"""

import datetime as dt
import html
import re
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

from garbagetruck.base import history, wording
from garbagetruck.base.durations import format_duration, format_remaining
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import format_bytes
from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.base.targets import normalize_for_search
from garbagetruck.base.waits import REPEATED, Wait
from garbagetruck.cluster.machine.queries import normalise_for_search
from garbagetruck.v1 import event_pb2

if TYPE_CHECKING:
    from jinja2 import Environment

FOLDER = Path(__file__).parent
INVISIBLE = re.compile(
    r"[\x00-\x1f\x7f-\x9f\xad\u061c\u180e\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb"
    r"\U000e0000-\U000e007f]"
)
CURVE_WIDTH = 60
CURVE_HEIGHT = 20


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
    environment.globals.update(Wait=Wait, REPEATED=REPEATED, wait_words={each: each.words for each in Wait})
    environment.filters.update(
        number="{:,}".format, counted=counted, span=_span, moment=moment, named=named, curve=_curve, item=_item
    )
    environment.filters.update(labels=_labels, duration=_duration, outcome=_outcome, read_ms=wording.read_ms)
    environment.filters.update(size=format_bytes, beside=_beside, cause=_cause, removed=_removed)
    as_markup = environment.filters["safe"]
    environment.filters["sentence"] = lambda text: as_markup(_sentence_html(text))
    environment.filters["marked"] = lambda text, searched: as_markup(_marked_html(text, searched))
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
    return INVISIBLE.sub(lambda found: ascii(found[0])[1:-1], value) if type(value) is str else value


def _html(text: str) -> str:
    return html.escape(str(_visible(text)))


def _sentence_html(text: str) -> str:
    """A sentence of the API for a page: commands are set as code, and `60000 ms` becomes `1m`."""
    shown = ""
    end = 0
    for found in re.finditer(wording.CODE_OR_DURATION, text):
        if found["code"]:
            part = f"<code>{_html(found['code'])}</code>"
        elif found["ms"]:
            part = _duration(int(found["ms"]))
        elif found["setting"]:
            part = f"{found['setting']}{found['bound']}={_duration(int(found['setting_ms']))}"
        else:
            continue
        shown += _html(text[end : found.start()]) + part
        end = found.end()
    return shown + _html(text[end:])


def _marked_html(text: str, searched: str) -> str:
    """The text, with the first place marked at which it contains what was searched."""
    found = re.search(re.escape(searched.strip()), text, re.IGNORECASE)
    if not found or not found[0]:
        return _html(text)
    return f"{_html(text[: found.start()])}<mark>{_html(found[0])}</mark>{_html(text[found.end() :])}"


def _labels(labels: Mapping[str, str], searched: str) -> list[str]:
    """Each as key=value, those that contain what was searched first. The label `program` has a line of its own."""
    texts = [f"{key}={value}" for key, value in labels.items() if key != "program"]
    return sorted(
        texts, key=lambda each: (normalise_for_search(searched.strip()) not in normalise_for_search(each), each)
    )


def named(message: Any, field: str) -> str:
    """An enum field in words; empty if it is not set."""
    number = getattr(message, field)
    return word(message.DESCRIPTOR.fields_by_name[field].enum_type.values_by_number[number].name) if number else ""


def _outcome(number: event_pb2.CleanupOutcome.ValueType) -> str:
    return word(event_pb2.CleanupOutcome.Name(number))


def _beside(target: str, name: str) -> str:
    """What a target adds to its resource's name. A temporary thing is named by its path, or by the last part of it."""
    plain = normalize_for_search(target).removesuffix("/")
    name = name.removesuffix("/")
    if name in (plain, plain.partition(":")[2]):
        return ""
    folder, _, last = plain.rpartition("/")
    return f"in {folder}/" if DRAWN_NAME.search(last) and name.rpartition("/")[2] == last else target


def _cause(row: Any) -> str:
    return history.format_cause(named(row, "cause") or "unknown", row.actor)


def _removed(row: Any) -> str:
    size = row.removed_bytes if row.HasField("removed_bytes") else None
    return history.format_removed_size(named(row, "outcome"), size)


def _item(seen: Any, name: str) -> str:
    return f"{seen.namespace} {seen.generation} {seen.revision} {name}"


def _span(span_ms: int) -> str:
    return format_remaining(max(0, span_ms))


def _duration(duration_ms: int) -> str:
    """Exact where that is short, as settings are: `1500ms`, `90s`, `36h`. Otherwise as `_span`."""
    exact = format_duration(duration_ms)
    return exact if len(exact.rstrip("dhms")) <= (4 if exact.endswith("ms") else 2) else _span(duration_ms)


def moment(wall_ms: int) -> str:
    try:
        return f"{dt.datetime.fromtimestamp(wall_ms // 1_000, dt.UTC):%Y-%m-%d %H:%M:%S}" if wall_ms else "unknown"
    except ValueError:
        return "after the year 9999"


def _curve(values: Sequence[int]) -> str:
    """The points of an SVG line: the newest at the right edge, zero at the bottom."""
    values = values if len(values) > 1 else [*values, *values]
    top = max(*values, 1)
    step = CURVE_WIDTH / (len(values) - 1)
    return " ".join(f"{x * step:.1f},{CURVE_HEIGHT * (1 - value / top):.1f}" for x, value in enumerate(values))

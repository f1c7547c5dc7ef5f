"""The console's Jinja environment, and the filters that format names, numbers, times and links.

Invariant: text from users is never interpreted as markup. Every value is HTML-escaped, and characters that could
reorder or hide text are shown as escape sequences. A message is never reworded, because it may contain a name.
"""

import datetime as dt
import html
import re
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

lazy import jinja2  # Most nodes never render a page.

from garbagetruck.base import history, place_wording, wording
from garbagetruck.base.durations import format_duration, format_remaining
from garbagetruck.base.outlooks import describe_expected_end
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import format_bytes
from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.base.targets import normalize_for_search
from garbagetruck.base.waits import Severity, Wait, get_row
from garbagetruck.cluster.machine.reads import normalise_for_search
from garbagetruck.v1 import event_pb2

FOLDER = Path(__file__).parent
INVISIBLE = re.compile(
    r"[\x00-\x1f\x7f-\x9f\xad\u061c\u180e\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb"
    r"\U000e0000-\U000e007f]"
)
"""Matches the control and formatting characters that could hide or reorder text on a page."""
LEVELS: frozendict[str, str] = frozendict({Severity.CRITICAL: "bad", Severity.WARNING: "warn", Severity.INFO: "note"})
"""The CSS class for each severity, from the most severe to the least."""
CURVE_WIDTH = 60
CURVE_HEIGHT = 20


@cache
def get_template_environment() -> jinja2.Environment:
    """Return the console's Jinja environment, which is created on the first call."""
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(FOLDER / "templates"),
        autoescape=True,
        finalize=_escape_invisible_characters,
        undefined=jinja2.StrictUndefined,
        auto_reload=False,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.globals.update(link=build_url, resource_link=build_resource_url, place_wording=place_wording)
    environment.globals.update(Wait=Wait, get_row=get_row, describe_expected_end=describe_expected_end)
    environment.globals.update(SEVERITY_LEVELS=LEVELS, wording=wording, format_timestamp=format_timestamp)
    environment.filters.update(
        number="{:,}".format,
        counted=counted,
        span=_format_time_span,
        moment=format_timestamp,
        named=format_enum_field,
        curve=_format_svg_points,
        item=_encode_cleanup_selection,
    )
    environment.filters.update(
        labels=_format_labels, duration=_format_short_duration, outcome=_format_cleanup_outcome, read_ms=wording.read_ms
    )
    environment.filters.update(
        size=format_bytes, beside=_shorten_target, cause=_format_cleanup_cause, removed=_format_removed_size
    )
    environment.filters.update(ended_as=_name_history_outcome, reason=_format_history_reason)
    as_markup = environment.filters["safe"]
    environment.filters["sentence"] = lambda text: as_markup(_format_message_as_html(text))
    environment.filters["remedy"] = lambda text: as_markup(_format_remedy_as_html(text))
    environment.filters["marked"] = lambda text, searched: as_markup(_highlight_match_as_html(text, searched))
    return environment


def build_url(path: str, **query: str) -> str:
    """Return a URL with this path and these query parameters. Parameters with an empty value are omitted."""
    return f"{path}?{urlencode({key: value for key, value in query.items() if value})}".removesuffix("?")


def build_resource_url(namespace: str, name: str) -> str:
    """Return the URL of a resource's page."""
    # Browsers and proxies normalise empty, "." and ".." path segments, so such a name goes into the query string.
    if {"", ".", ".."} & set(name.split("/")):
        return build_url(f"/r/{quote(namespace)}", name=name)
    return f"/r/{quote(namespace)}/{quote(name)}"


def format_enum_constant(constant: str) -> str:
    """Convert a protobuf enum constant such as `RESOURCE_STATE_DEAD_LETTER` to words, such as "dead letter"."""
    return " ".join(constant.lower().split("_")[2:])


def _escape_invisible_characters(value: object) -> object:
    """Replace the invisible characters in a plain string with escape sequences. Return other values unchanged.

    Form values must be sent back unaltered, so templates apply `|e` to them. That makes them `Markup`, which is skipped
    here.
    """
    if type(value) is not str:
        return value
    return INVISIBLE.sub(lambda found: ascii(found[0])[1:-1], value)


def _escape_html(text: str) -> str:
    return html.escape(str(_escape_invisible_characters(text)))


def _format_message_as_html(text: str) -> str:
    """Convert a message to HTML in which all its spaces show, so that a command in it can be copied."""
    return f'<span class="sentence">{_escape_html(text)}</span>' if "  " in text else _escape_html(text)


def _format_remedy_as_html(text: str) -> str:
    """Convert the remedy of a reason to wait to HTML. It has no text of users, so its backticks enclose commands."""
    return re.sub("`(.*?)`", r"<code>\1</code>", _escape_html(text))


def _highlight_match_as_html(text: str, searched: str) -> str:
    """Convert `text` to HTML, and highlight the first match of the search text, ignoring case."""
    found = re.search(re.escape(searched.strip()), text, re.IGNORECASE)
    if not found or not found[0]:
        return _escape_html(text)
    before = _escape_html(text[: found.start()])
    after = _escape_html(text[found.end() :])
    return f"{before}<mark>{_escape_html(found[0])}</mark>{after}"


def _format_labels(labels: Mapping[str, str], searched: str) -> list[str]:
    """Return the labels as sorted "key=value" strings, with those that contain the search text first.

    The `program` label is omitted, because pages show it on a separate line.
    """
    texts = [f"{key}={value}" for key, value in labels.items() if key != "program"]
    query = normalise_for_search(searched.strip())
    return sorted(texts, key=lambda text: (query not in normalise_for_search(text), text))


def format_enum_field(message: Any, field: str) -> str:
    """Return the value of a protobuf message's enum field as lowercase words, or "" if the field is not set."""
    number = getattr(message, field)
    if not number:
        return ""
    enum_type = message.DESCRIPTOR.fields_by_name[field].enum_type
    return format_enum_constant(enum_type.values_by_number[number].name)


def _format_cleanup_outcome(number: event_pb2.CleanupOutcome.ValueType) -> str:
    return format_enum_constant(event_pb2.CleanupOutcome.Name(number))


def _shorten_target(target: str, name: str) -> str:
    """Shorten a cleanup's target for display next to the resource's name, so that the name is not repeated.

    Return "" if the resource is named after the file's whole path. Return only the folder if the resource is named
    after the file's random name. Otherwise return the whole target.
    """
    plain = normalize_for_search(target).removesuffix("/")
    name = name.removesuffix("/")
    if name in (plain, plain.partition(":")[2]):
        return ""
    folder, _, last = plain.rpartition("/")
    if DRAWN_NAME.search(last) and name.rpartition("/")[2] == last:
        return f"in {folder}/"
    return target


def _format_cleanup_cause(row: Any) -> str:
    """Describe why the cleanup in a history row happened."""
    return history.format_cause(format_enum_field(row, "cause") or "unknown", row.actor)


def _name_history_outcome(row: Any) -> str:
    return history.name_outcome(format_enum_field(row, "outcome") or "unknown", format_enum_field(row, "cause"))


def _format_history_reason(row: Any) -> str:
    return history.format_reason(format_enum_field(row, "cause"), row.reason)


def _format_removed_size(row: Any) -> str:
    size = row.removed_bytes if row.HasField("removed_bytes") else None
    return history.format_removed_size(format_enum_field(row, "outcome"), size)


def _encode_cleanup_selection(seen: Any, name: str) -> str:
    """Return the form value that identifies a cleanup at the revision that the page shows. `actions.ITEM` parses it."""
    return f"{seen.namespace} {seen.generation} {seen.revision} {name}"


def _format_time_span(span_ms: int) -> str:
    """Format a time span approximately. A negative span is shown as zero."""
    return format_remaining(max(0, span_ms))


def _format_short_duration(duration_ms: int) -> str:
    """Format a duration exactly if the result is short (`1500ms`, `90s`, `36h`), and approximately otherwise."""
    exact = format_duration(duration_ms)
    digits_max = 4 if exact.endswith("ms") else 2
    is_short = len(exact.rstrip("dhms")) <= digits_max
    return exact if is_short else _format_time_span(duration_ms)


def format_timestamp(wall_ms: int) -> str:
    """Format a Unix time in milliseconds as a UTC date and time. Return "unknown" for 0."""
    if not wall_ms:
        return "unknown"
    try:
        return f"{dt.datetime.fromtimestamp(wall_ms // 1_000, dt.UTC):%Y-%m-%d %H:%M:%S}"
    except ValueError:
        return "after the year 9999"


def _format_svg_points(values: Sequence[int]) -> str:
    """Return the `points` attribute of an SVG line chart, with the newest value on the right and zero at the bottom."""
    values = values if len(values) > 1 else [*values, *values]
    top = max(*values, 1)
    step = CURVE_WIDTH / (len(values) - 1)
    return " ".join(f"{x * step:.1f},{CURVE_HEIGHT * (1 - value / top):.1f}" for x, value in enumerate(values))

"""Parses and formats the values of --cleanup, which are either `HANDLER:key=value` text or JSON."""

import dataclasses
import json
import re
from collections import Counter
from collections.abc import Iterable
from typing import Any

from garbagetruck.base.commands import shell_quote
from garbagetruck.base.reading import TextError, check_parsed_value_limits, convert_recursion_error
from garbagetruck.base.waits import Wait
from garbagetruck.cli.arguments import lists
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.exits import UsageError
from garbagetruck.client import Cleanup, PendingCleanup, Resource, Story
from garbagetruck.client.records.cleanup_text import format_cleanup_text, parse_cleanup_text

CLEANUP_JSON = '{"handler":"file","path":"uploads/42"}'
NEEDS_HANDLER = f'--cleanup as JSON needs a "handler", as in {CLEANUP_JSON}'
_ANOTHER_PARAMETER = re.compile(r",\s*(path|root|bucket|key|prefix|upload_id)=")
"""Matches a second parameter that was typed into a value by mistake, as in `s3:bucket=media,key=a`.

The pattern omits the `sql` handler's parameters. All of them are required, so such a mistake is rejected anyway.
"""


def _reject_duplicate_keys(pairs: list[tuple[str, object]]) -> dict[str, object]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        duplicate, _count = Counter(key for key, _ in pairs).most_common(1)[0]
        raise ValueError(f"{duplicate!r} is given twice")
    return fields


STRICT_JSON = json.JSONDecoder(object_pairs_hook=_reject_duplicate_keys)
"""A JSON decoder that rejects duplicate keys.

The standard decoder keeps only the last value, so the targets named by the other values would never be cleaned.
"""


def read_cleanups(given: object) -> list[Cleanup]:
    """Parse one value of --cleanup, or a list of values, into cleanups.

    A value is `HANDLER:key=value` text or JSON. The `cleanup` and `steps` fields from `resource get -o json` are
    accepted too.
    """
    match given:
        case str() if given.lstrip().startswith(("{", "[")):
            try:
                with convert_recursion_error():
                    decoded = STRICT_JSON.decode(given)
                check_parsed_value_limits(decoded)
                return read_cleanups(decoded)
            except TextError as error:
                raise UsageError(f"--cleanup {error.problem}; write it as in '{CLEANUP_JSON}'") from error
            except ValueError as error:
                raise UsageError(f"--cleanup is not JSON: {error}; write it as in '{CLEANUP_JSON}'") from error
        case str():
            return [_cleanup_from_text(given)]
        case {"handler": handler, "parameters": dict(nested), **others}:
            if unknown_keys := [key for key in others if key not in {"target", "done", "outcome"}]:
                raise UsageError(f'--cleanup has {unknown_keys[0]!r} beside "parameters"; move it inside, or remove it')
            return [_cleanup_from_json(handler, nested)]
        case dict():
            flat = dict(given)
            return [_cleanup_from_json(flat.pop("handler", ""), flat)]
        case [_, *_] if not any(isinstance(each, list) for each in given):
            return [cleanup for each in given for cleanup in read_cleanups(each)]
    raise UsageError(NEEDS_HANDLER)


def _cleanup_from_text(text: str) -> Cleanup:
    cleanup = parse_cleanup_text(text)
    if cleanup is None or not cleanup.parameters:
        raise UsageError(
            f"--cleanup {text!r}: write HANDLER:key=value, as in file:path=uploads/42; further parameters go before "
            f"the colon, each once, as in s3,bucket=media:key=uploads/42; or write JSON, as in '{CLEANUP_JSON}'"
        )
    *others, (key, value) = cleanup.parameters.items()
    parts = _ANOTHER_PARAMETER.split(value)
    if parts[1:]:
        embedded_parameters = zip(parts[1::2], parts[2::2], strict=True)
        meant = dict([*others, (key, parts[0]), *embedded_parameters])
        raise UsageError(
            f"--cleanup {text!r}: {parts[1]}= would be a part of {key}; for more than one parameter write "
            f"{shell_quote(format_cleanup_flag(Cleanup(cleanup.handler, **meant)))}; "
            f"or, if the whole text is the value of {key}, write {shell_quote(format_cleanup_flag(cleanup))}"
        )
    if lists.contains_second_cleanup(value):
        lists.warn_about_list(text, "--cleanup", "cleanup", "repeat --cleanup for each")
    return cleanup


def format_cleanup_flag(cleanup: Cleanup) -> str:
    """Format a cleanup as a value of --cleanup, which `read_cleanups` parses back into the same cleanup."""
    text = format_cleanup_text(cleanup)
    if cleanup.parameters and text and not _ANOTHER_PARAMETER.search(text.partition(":")[2]):
        return text
    is_flat = "handler" not in cleanup.parameters
    parameters = dict(cleanup.parameters) if is_flat else {"parameters": dict(cleanup.parameters)}
    return json.dumps({"handler": cleanup.handler, **parameters}, ensure_ascii=False)


def with_resource_context(invocation: Invocation, resource: str, cleanups: Iterable[Cleanup]) -> Invocation:
    """Return a copy of the invocation that remembers this resource and its cleanups.

    Error messages insert the resource and the cleanups into the commands that they suggest.
    """
    return dataclasses.replace(invocation, resource=resource, cleanups=tuple(map(format_cleanup_flag, cleanups)))


def get_record_cleanups(record: Resource | PendingCleanup | None) -> list[Cleanup]:
    """Return the record's cleanups, one for each step. The list is empty if the record has no cleanup."""
    if record is None or record.cleanup is None:
        return []
    return [each.cleanup for each in record.steps] or [record.cleanup]


def cleanups_blocked_by_keep(story: Story) -> list[Cleanup]:
    """Return the resource's cleanups if they are blocked because their target was kept. Otherwise return [].

    Cleanups that are not blocked may belong to a later reuse of the resource's name, and so may refer to a different
    file than the one that was kept.
    """
    is_blocked_by_keep = any(each.kind in (Wait.KEPT, Wait.CONTAINS_KEPT) for each in story.obstacles)
    return get_record_cleanups(story.resource) if is_blocked_by_keep else []


def _cleanup_from_json(handler: object, parameters: dict[Any, Any]) -> Cleanup:
    if not handler or not isinstance(handler, str):
        raise UsageError(NEEDS_HANDLER)
    for key, value in parameters.items():
        if not isinstance(value, str):
            shown = json.dumps(value)
            example = f": {json.dumps(shown)}" if isinstance(value, int | float) else ""
            raise UsageError(f"--cleanup: {key} is {shown}; write it as a string{example}")
    return Cleanup(handler, **parameters)

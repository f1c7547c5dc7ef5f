"""Reads and writes the values of --cleanup: the text form, and JSON."""

import dataclasses
import json
import re
from collections import Counter
from collections.abc import Iterable
from typing import Any

from garbagetruck.base.waits import Wait
from garbagetruck.cli.arguments import lists
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.exits import UsageError
from garbagetruck.cli.output.advice import quoted
from garbagetruck.client import Cleanup, PendingCleanup, Resource, Story
from garbagetruck.client.records.cleanup_text import cleanup_of_text, text_of_cleanup

CLEANUP_JSON = '{"handler":"file","path":"uploads/42"}'
NEEDS_HANDLER = f'--cleanup as JSON needs a "handler", as in {CLEANUP_JSON}'
_ANOTHER_PARAMETER = re.compile(r",\s*(path|root|bucket|key|prefix|upload_id)=")
"""Matches a second parameter inside a value. Those of `sql` are not listed, since none of them is optional."""


def _unique(pairs: list[tuple[str, object]]) -> dict[str, object]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError(f"{Counter(key for key, _ in pairs).most_common(1)[0][0]!r} is given twice")
    return fields


STRICT_JSON = json.JSONDecoder(object_pairs_hook=_unique)
"""Refuses a repeated key. Only the last would count, and what the others name would never be cleaned."""


def read_cleanups(given: object) -> list[Cleanup]:
    """Read the text form, JSON, what `resource get -o json` prints as `cleanup` or `steps`, or a list of such."""
    match given:
        case str() if given.lstrip().startswith(("{", "[")):
            try:
                return read_cleanups(STRICT_JSON.decode(given))
            except (ValueError, RecursionError) as error:
                raise UsageError(f"--cleanup is not JSON: {error}; write it as in '{CLEANUP_JSON}'") from error
        case str():
            return [_cleanup_from_text(given)]
        case {"handler": handler, "parameters": dict(nested), **others}:
            if strays := [key for key in others if key not in {"target", "done", "outcome"}]:
                raise UsageError(f'--cleanup has {strays[0]!r} beside "parameters"; move it inside, or remove it')
            return [_cleanup_from_json(handler, nested)]
        case dict():
            flat = dict(given)
            return [_cleanup_from_json(flat.pop("handler", ""), flat)]
        case [_, *_] if not any(isinstance(each, list) for each in given):
            return [cleanup for each in given for cleanup in read_cleanups(each)]
    raise UsageError(NEEDS_HANDLER)


def _cleanup_from_text(text: str) -> Cleanup:
    cleanup = cleanup_of_text(text)
    if cleanup is None or not cleanup.parameters:
        raise UsageError(
            f"--cleanup {text!r}: write HANDLER:key=value, as in file:path=uploads/42; further parameters go before "
            f"the colon, each once, as in s3,bucket=media:key=uploads/42; or write JSON, as in '{CLEANUP_JSON}'"
        )
    *others, (key, value) = cleanup.parameters.items()
    parts = _ANOTHER_PARAMETER.split(value)
    if parts[1:]:
        meant = dict([*others, (key, parts[0]), *zip(parts[1::2], parts[2::2], strict=True)])
        raise UsageError(
            f"--cleanup {text!r}: {parts[1]}= would be a part of {key}; for more than one parameter write "
            f"{quoted(cleanup_argument(Cleanup(cleanup.handler, **meant)))}; "
            f"or, if {key} is meant to be all of that: {quoted(cleanup_argument(cleanup))}"
        )
    if lists.has_another_cleanup(value):
        lists.warn_of_list(text, "--cleanup", "cleanup", "repeat --cleanup for each")
    return cleanup


def cleanup_argument(cleanup: Cleanup) -> str:
    """The value of --cleanup that `read_cleanups` reads as this cleanup."""
    text = text_of_cleanup(cleanup)
    if cleanup.parameters and text and not _ANOTHER_PARAMETER.search(text.partition(":")[2]):
        return text
    is_flat = "handler" not in cleanup.parameters
    parameters = dict(cleanup.parameters) if is_flat else {"parameters": dict(cleanup.parameters)}
    return json.dumps({"handler": cleanup.handler, **parameters}, ensure_ascii=False)


def about(invocation: Invocation, resource: str, cleanups: Iterable[Cleanup]) -> Invocation:
    """Make the advised commands name this resource and its cleanups."""
    return dataclasses.replace(invocation, resource=resource, cleanups=tuple(map(cleanup_argument, cleanups)))


def cleanups_in(record: Resource | PendingCleanup | None) -> list[Cleanup]:
    if record is None or record.cleanup is None:
        return []
    return [each.cleanup for each in record.steps] or [record.cleanup]


def kept_cleanups(story: Story) -> list[Cleanup]:
    """Empty unless a keep stops the story's resource: a later use of a kept name may have another target."""
    is_stopped = any(each.kind in (Wait.KEPT, Wait.CONTAINS_KEPT) for each in story.obstacles)
    return cleanups_in(story.resource) if is_stopped else []


def _cleanup_from_json(handler: object, parameters: dict[Any, Any]) -> Cleanup:
    if not handler or not isinstance(handler, str):
        raise UsageError(NEEDS_HANDLER)
    for key, value in parameters.items():
        if not isinstance(value, str):
            shown = json.dumps(value)
            example = f": {json.dumps(shown)}" if isinstance(value, int | float) else ""
            raise UsageError(f"--cleanup: {key} is {shown}; write it as a string{example}")
    return Cleanup(handler, **parameters)

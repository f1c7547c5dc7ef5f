"""Asks the rows before a file in a place is marked for erasure, and reports what else refers to it (I19, I20).

Invariants:
- A database that cannot be asked is never taken for one without such a row.
- This only spares the caller an erasure that would wait. The leader asks the rows again before it deletes.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress

from garbagetruck.base.references import Holding, Standing
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.references import rows
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.references import RowsUnavailable
from garbagetruck.survey.rounds.sources import QUERY
from garbagetruck.v1 import erasure_pb2

PATIENCE_SHARE = 0.9
"""The share of the caller's remaining time that the databases may take, so that it learns why it has no answer."""


async def refuse_needed_files(call: Call, locations: Mapping[str, str]) -> None:
    """Raise `CallError` unless no row names any of these files now. `locations` has their paths or URLs, by target."""
    for refusal in (await find_needed_files(call, locations)).values():
        raise refusal


async def find_needed_files(call: Call, locations: Mapping[str, str]) -> dict[str, errors.CallError]:
    """Return the refusal for each of these files that a row names now, or that `except` covers, by its target.

    The rows are read once for all of them. Raise `CallError` if that fails.
    """
    references = call.node.references
    targets = [each for each in locations if references.find_place_of(each)]
    refusals = {}
    for each in filter(references.is_excepted, targets):
        why = f"the option `except` of its place covers {locations[each]}; take it out of that first"
        refusals[each] = _build_refusal(why)
    asked = [each for each in targets if each not in refusals]
    columns = await _ask_rows(call, asked) if asked else {}
    for target, column in columns.items():
        remedy = "delete that row, or give it another value, and erase the file again"
        why = f"a row refers to {locations[target]} in {column}; {remedy}"
        refusals[target] = _build_refusal(why, ("column", column))
    return refusals


async def _ask_rows(call: Call, targets: Sequence[str]) -> Mapping[str, str]:
    timeout_s = call.patience_s * PATIENCE_SHARE
    try:
        async with asyncio.timeout(timeout_s):
            return await call.node.references.find_naming_columns(targets)
    except TimeoutError:
        problem = f"its columns were not read within {timeout_s:.1f}s; try again with a longer timeout"
        raise _build_no_answer_error(call, targets[0], problem) from None
    except RowsUnavailable as error:
        raise _build_no_answer_error(call, targets[0], str(error)) from error
    finally:
        call.restart_timeout()


def _build_refusal(why: str, *metadata: tuple[str, str]) -> errors.CallError:
    refused = Refused(Reason.TARGET_IN_USE, f"nothing was marked, because {why}", "thing", metadata=metadata)
    return errors.from_refusal(refused)


def _build_no_answer_error(call: Call, target: str, problem: str) -> errors.CallError:
    place = call.node.references.find_place_of(target)
    message = f"nothing was marked, because it is not known whether a row refers to the file: {problem}"
    handler = place.handler if place else ""
    return errors.from_reason("HANDLER_DISABLED", message, retry_after_ms=errors.HANDLER_RETRY_MS, handler=handler)


async def add_mentions(call: Call, targets: Sequence[erasure_pb2.ErasureTarget]) -> None:
    """Add what the last survey knows. The erasure may be marked already, so an unreadable survey is no error."""
    files = {each.target: each for each in targets if call.node.references.find_place_of(each.target)}
    if files:
        with suppress(RowsUnavailable):
            for target, holding in (await rows.look_up(call, list(files))).items():
                files[target].mention = _describe_mention(holding)


def _describe_mention(holding: Holding) -> str:
    if holding.standing is Standing.MENTIONED:
        return f"the last survey found it mentioned in {holding.column or 'a column'}"
    if holding.standing is Standing.HELD:
        return "the last survey found a value that may mean it"
    if holding.standing is Standing.LINKED:
        return "the last survey found a symbolic link to it, or that it is a file of the database"
    if holding.standing is Standing.NAMED and holding.column == QUERY:
        return "the last survey found that `query` covered it, perhaps with a `*`"
    return ""

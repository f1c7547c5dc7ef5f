"""Prints what `garbagetruck erase` would do or has done: sentences for people, or an object for scripts."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace

from garbagetruck.base.commands import flag_words
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import printable
from garbagetruck.base.tickets import with_tickets_hidden
from garbagetruck.base.waits import get_row
from garbagetruck.cli.arguments.flags import Invocation, Output
from garbagetruck.cli.erasing.items import Item
from garbagetruck.cli.output import shapes
from garbagetruck.cli.output.advice import add_full_commands, format_command, format_inline_command
from garbagetruck.cli.output.errors import describe_error
from garbagetruck.cli.output.render import print_data, print_note, print_record, print_rows
from garbagetruck.client import Erasure, ErasureState, ErasureTarget, errors
from garbagetruck.client.erasing.calls import UNANSWERED

NO_ERASURE: shapes.Fields = {
    "id": None,
    "resource": None,
    "targets": [],
    "actor": None,
    "reason": None,
    "obstacles": [],
    "has_begun": False,
}
"""The JSON of a thing about which the cluster has only sent an error."""
ERASURE_SHAPE = shapes.Shape(null_if_empty="id actor reason")
LIST_ERASURES = "resource list --state erasing"


def print_report(invocation: Invocation, items: Sequence[Item], *, dry_run: bool, cancels: bool) -> None:
    """Print each thing's result. With any output format, problems are also told on stderr."""
    if invocation.output.is_structured:
        fields = {"erasures": [_to_json(invocation, each) for each in items], "dry_run": dry_run}
        print_record(invocation.output, fields, (), "")
    elif invocation.output is Output.NAME:
        rows = [_to_json(invocation, each) for each in items if each.error is None]
        print_rows(invocation.output, rows, (), "resource")
    for each in items:
        if each.error is not None:
            print_note(*describe_problem(invocation, each, cancels=cancels, dry_run=dry_run))
        elif invocation.output in {Output.TABLE, Output.WIDE}:
            lines = _describe_success(invocation, each, dry_run=dry_run, cancels=cancels)
            print_data("\n".join(map(printable, lines)))
        for target in each.erasure.targets if each.erasure and not cancels else ():
            if target.mention:
                print_note(f"Note: {_name_target(target)}: {target.mention}. That does not stop an erasure.")
    if len(items) > 1:
        if dry_run and not cancels:
            print_note(summarize_plans(items))
        states = Counter(each.state.replace("_", " ") for each in items)
        print_note(f"{counted(len(items), 'thing')}: {', '.join(f'{n:,} {state}' for state, n in states.items())}.")


def _to_json(invocation: Invocation, item: Item) -> shapes.Fields:
    erasure = shapes.to_json(item.erasure, ERASURE_SHAPE) if item.erasure else NO_ERASURE
    error = item.error and {"reason": item.error.reason or None, "message": item.error.message}
    named = {"thing": with_tickets_hidden(printable(item.given) if item.thing is None else item.given)}
    return {**named, "namespace": invocation.namespace, **erasure, "state": item.state, "error": error}


# -- Things that went well ---------------------------------------------------------------------------------------------


def _describe_success(invocation: Invocation, item: Item, *, dry_run: bool, cancels: bool) -> Iterator[str]:
    if item.erasure is None:
        yield f"{item.given}: it is not known what has become of it."
    elif cancels:
        yield f"{item.given}: its erasure {'would be' if dry_run else 'is'} cancelled."
    elif dry_run:
        yield from describe_plan(invocation, item)
    else:
        yield _describe_erased(item.given, item.erasure)


def _describe_erased(given: str, erasure: Erasure) -> str:
    targets = [_name_target(each) for each in erasure.targets]
    others = ", ".join(each for each in targets if each != given)
    if not others:
        return f"{given} is erased."
    return f"{given} is erased, together with {others}" if given in targets else f"{given} is erased: {others}"


def describe_plan(invocation: Invocation, item: Item) -> Iterator[str]:
    """Yield the lines that say what the erasure of a thing would delete, and what it would wait for."""
    planned = item.erasure
    assert planned is not None, "the thing has been planned"
    if planned.state is ErasureState.ERASED:
        yield f"{item.given} is erased already."
        return
    if item.is_listed and [each.location for each in planned.targets] == [item.given]:
        yield f"{item.given} would be erased{_format_facts(planned.targets[0])}"
    else:
        yield f"{item.given} would be erased:"
        yield from (f"  {_name_target(each)}{_format_facts(each)}" for each in planned.targets)
    if planned.obstacles:
        yield "  It would wait for:"
        yield from (f"  {line}" for line in _describe_obstacles(invocation, planned))


def summarize_plans(items: Sequence[Item]) -> str:
    """Return a sentence that counts the targets of the planned things by their kind."""
    targets = [target for each in items if each.erasure and each.error is None for target in each.erasure.targets]
    counts = {
        "in the store now": sum(bool(each.exists) for each in targets),
        "kept": sum(each.is_kept for each in targets),
        "kept by a query or a worker": sum(bool(each.kept_by) for each in targets),
        "with copies in the trash": sum(each.trash_copies > 0 for each in targets),
        "with older versions": sum(each.versions > 0 for each in targets),
        "whole folders": sum(each.is_folder for each in targets),
    }
    kinds = ", ".join(f"{count:,} {kind}" for kind, count in counts.items() if count)
    return f"{counted(len(targets), 'target')} in all" + (f": {kinds}." if kinds else ".")


def _format_facts(target: ErasureTarget) -> str:
    facts = ", ".join(_list_facts(target))
    return f" ({facts})" if facts else ""


def _name_target(target: ErasureTarget) -> str:
    return target.location or target.target


def _list_facts(target: ErasureTarget) -> Iterator[str]:
    if target.is_folder:
        yield "a folder, with everything in it"
    if target.kept_by:
        yield target.kept_by
    elif target.is_kept:
        yield "kept"
    if target.exists is False:
        yield "deleted already"
    if target.trash_copies:
        yield f"{target.trash_copies:,} {'copy' if target.trash_copies == 1 else 'copies'} in the trash"
    if target.versions:
        yield f"{counted(target.versions, 'older version')}"
    if target.exists is None:
        yield "its store was not asked"
    elif target.is_partial:
        yield "there may be more copies"


def _describe_obstacles(invocation: Invocation, erasure: Erasure) -> Iterator[str]:
    there = replace(invocation, resource=erasure.resource)
    for each in erasure.obstacles:
        yield f"  {get_row(each.kind).title}: {add_full_commands(there, each.description, each.advice)}"


# -- Problems ----------------------------------------------------------------------------------------------------------


def describe_problem(invocation: Invocation, item: Item, *, cancels: bool = False, dry_run: bool = False) -> list[str]:
    """Return the lines that say why the command has not done to this thing what it was asked to."""
    error = item.error
    assert error is not None, "the thing has a problem"
    if isinstance(error, errors.NotErased) and error.erasure is not None:
        if cancels:
            return [_describe_late_cancellation(invocation, item, error.erasure, dry_run=dry_run)]
        if item.is_waiting:
            return list(_describe_waiting(invocation, item, error.erasure, error.metadata.get(UNANSWERED, "")))
    if isinstance(error, errors.OutcomeUnknown):
        explain = format_inline_command(invocation, "resource explain", item.given)
        return [f"Error: {item.given}: {error.message}. {explain} shows what has become of it."]
    if isinstance(error, errors.ResourceNotFound):
        lines = [f"{error.message} [{error.reason}]"]
    else:
        described = describe_error(error, replace(invocation, resource=item.given), "")
        lines = [each.removeprefix("Error: ").removeprefix("thing: ") for each in described]
    subject = "" if item.given in lines[0] else f"{item.given}: "
    return [f"Error: {subject}{lines[0]}", *lines[1:]]


def _describe_waiting(invocation: Invocation, item: Item, erasure: Erasure, failure: str) -> Iterator[str]:
    if erasure.obstacles:
        yield f"{item.given} is not erased yet. It waits for:"
        yield from _describe_obstacles(invocation, erasure)
    else:
        yield f"{item.given} is not erased yet. It waits for its turn, or for its deletion to finish."
    if failure:
        yield f"  That may be out of date, because the last request failed: {failure}"


def _describe_late_cancellation(invocation: Invocation, item: Item, erasure: Erasure, *, dry_run: bool) -> str:
    explain = format_inline_command(invocation, "resource explain", erasure.resource)
    return (
        f"Error: {item.given}: its erasure {'would be' if dry_run else 'is'} cancelled, but the deletion had begun, so"
        f" a part of it may be gone. What is left stays as a dead letter; see {explain}"
    )


# -- Advice ------------------------------------------------------------------------------------------------------------


def print_how_to_go_on(invocation: Invocation, items: Sequence[Item], prefix: str) -> None:
    """If some things wait, say that their erasures stand, and how to follow or cancel them.

    This never advises `erase`, because a new file may have the name by the time that somebody runs it.
    """
    waiting = [each for each in items if each.is_waiting]
    if not waiting:
        return
    things = [each.given for each in waiting if not each.is_listed]
    selection = flag_words("--prefix", prefix) if len(things) < len(waiting) else ()
    if len(waiting) == 1 and waiting[0].erasure:
        explain = format_command(invocation, "resource explain", waiting[0].erasure.resource)
        print_note("The erasure stands, and goes on without this command.", f"  To see how far it is: {explain}")
    else:
        listing = format_command(invocation, LIST_ERASURES)
        print_note("These erasures stand, and go on without this command.", f"  To see which still wait: {listing}")
    print_note(f"  To cancel: {format_command(invocation, 'erase --cancel', *things, flags=selection)}")


def print_interruption(invocation: Invocation) -> None:
    listing = format_inline_command(invocation, LIST_ERASURES)
    print_note(f"The command did not finish. The erasures that it has begun stand; {listing} shows those that wait.")

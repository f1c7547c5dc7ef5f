"""Shows what a scan has found: counts, bytes and samples of each class, in all and by prefix."""

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import asdict

from garbagetruck.base.printing import format_bytes
from garbagetruck.base.targets import common_prefix
from garbagetruck.cli.arguments.flags import Output
from garbagetruck.cli.output.render import Column, Fields, print_one, print_rows, say
from garbagetruck.cli.scan.inventory import Inventory, Tally, Thing, ThingClass

CLASSES = {each: each.name.lower() for each in ThingClass}
PREFIXES_MAX = 10_000
"""Further prefixes are counted together."""
PREFIXES_SHOWN_MAX = 20
"""In a table. Those with the most unexplained bytes come first."""
SAMPLES_SHOWN_MAX = 3
OTHERS = "(others)"
LIST_COLUMNS = (
    Column("LIST", lambda row: row["title"]),
    *map(Column, ("FORMAT", "COLUMN", "COUNT", "MATCHED", "MISSING", "OUTSIDE", "REFUSED")),
)


def fields_of(inventory: Inventory) -> dict[str, object]:
    totals = {each: Tally() for each in ThingClass}
    for thing in inventory.things.values():
        totals[thing.kind].add(thing.name, thing.size)
    return {
        **{CLASSES[kind]: asdict(tally) for kind, tally in totals.items()},
        "missing": asdict(inventory.missing),
        "skipped": asdict(inventory.skipped),
        "prefixes": _by_prefix(inventory.things.values()),
        "unknown_sizes": sum(each.size is None for each in inventory.things.values()),
        "references": {
            "count": sum(each.count for each in inventory.lists),
            "outside": inventory.outside,
            "refused": len(inventory.refused),
        },
        "lists": list(map(asdict, inventory.lists)),
        "mentions": inventory.mentions,
    }


def _by_prefix(things: Collection[Thing]) -> list[Fields]:
    """Groups by the first folder in which names differ."""
    ends = [extreme((each.name for each in things), default="") for extreme in (min, max)]
    shared = common_prefix(ends).rfind("/") + 1
    groups: dict[str, dict[ThingClass, Tally]] = {}
    for thing in things:
        prefix = thing.name[: thing.name.find("/", shared) + 1 or shared]
        if prefix not in groups:
            prefix = prefix if len(groups) < PREFIXES_MAX else OTHERS
            groups.setdefault(prefix, defaultdict(Tally))
        groups[prefix][thing.kind].add(thing.name, thing.size)
    ranked = sorted(
        groups, key=lambda x: (-groups[x][ThingClass.UNEXPLAINED].bytes, -groups[x][ThingClass.UNEXPLAINED].count, x)
    )
    return [{"prefix": each, **{name: asdict(groups[each][kind]) for kind, name in CLASSES.items()}} for each in ranked]


def print_report(output: Output, fields: Fields) -> None:
    if output.is_structured:
        print_one(output, fields, (), "")
        return
    classes = [each for each in CLASSES.values() if each != "mentioned" or fields[each]["count"]]
    names = [*classes, "missing", *(["skipped"] if fields["skipped"]["count"] else [])]
    columns = (
        Column("CLASS"),
        Column("COUNT", lambda row: f"{row['count']:,}"),
        Column("SIZE", lambda row: format_bytes(row["bytes"]) if row["bytes"] else None),
        Column(
            "SAMPLES", lambda row: ", ".join(row["samples"][: None if output is Output.WIDE else SAMPLES_SHOWN_MAX])
        ),
    )
    print_rows(output, [{"class": name, **fields[name]} for name in names], columns, "")
    if len(prefixes := fields["prefixes"]) > 1:
        by_prefix = [
            Column("PREFIX", lambda row: row["prefix"] or "(top)"),
            *map(_amount_column, classes),
            Column("SAMPLE", lambda row: next(iter(row["unexplained"]["samples"]), None)),
        ]
        say("")
        print_rows(output, prefixes[:PREFIXES_SHOWN_MAX], by_prefix, "")
        if len(prefixes) > PREFIXES_SHOWN_MAX:
            say(f"and {len(prefixes) - PREFIXES_SHOWN_MAX:,} more, which -o json shows")
    if fields["lists"]:
        say("")
        print_rows(output, fields["lists"], LIST_COLUMNS, "")


def _amount_column(name: str) -> Column:
    return Column(name.upper(), lambda row: _amount(row[name]))


def _amount(tally: Mapping[str, int]) -> str:
    size = f" ({format_bytes(tally['bytes'])})" if tally["bytes"] else ""
    return f"{tally['count']:,}{size}" if tally["count"] else ""

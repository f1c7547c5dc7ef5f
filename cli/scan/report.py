"""Prints a scan's report: the count, size and sample names for each category of item, in total and by prefix."""

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import asdict

from garbagetruck.base.printing import format_bytes
from garbagetruck.base.targets import common_prefix
from garbagetruck.cli.arguments.flags import Output
from garbagetruck.cli.output.render import Column, Fields, print_data, print_record, print_rows
from garbagetruck.cli.scan.inventory import Inventory, Tally, Thing, ThingClass

CLASSES: dict[ThingClass, str] = {each: each.name.lower() for each in ThingClass if each is not ThingClass.IN_DATABASE}
PREFIXES_MAX = 10_000
"""The most prefixes that are counted separately. Further prefixes are combined under "(others)"."""
PREFIXES_SHOWN_MAX = 20
"""The most prefixes that the report's table shows.

They are ordered by the total size of their unexplained files (old files that nothing is known to use), largest first.
"""
SAMPLES_SHOWN_MAX = 3
OTHERS = "(others)"
LIST_COLUMNS = (
    Column("LIST", lambda row: row["title"]),
    *map(Column, ("FORMAT", "COLUMN", "COUNT", "MATCHED", "MISSING", "OUTSIDE", "REFUSED")),
)


def build_report_fields(inventory: Inventory) -> dict[str, object]:
    """Return the fields of the scan's report, as they appear in the JSON output."""
    totals: dict[ThingClass, Tally] = {each: Tally() for each in CLASSES}
    for thing in inventory.things.values():
        totals[thing.kind].add(thing.name, thing.size)
    return {
        **{CLASSES[kind]: asdict(tally) for kind, tally in totals.items()},
        "missing": asdict(inventory.missing),
        "skipped": asdict(inventory.skipped),
        "prefixes": _group_by_prefix(inventory.things.values()),
        **build_fields_of_references(inventory),
        "mentions": inventory.mentions,
    }


def build_fields_of_references(inventory: Inventory) -> dict[str, object]:
    """Return the fields that tell of the lists, and of the rows that the cluster has asked."""
    return {
        "unknown_sizes": sum(each.size is None for each in inventory.things.values()),
        "in_places": sum(each.is_in_place for each in inventory.things.values()),
        "held_by_rows": sum(each.is_held_by_rows for each in inventory.things.values()),
        "references": {
            "count": sum(each.count for each in inventory.lists),
            "outside": inventory.outside,
            "refused": len(inventory.refused),
        },
        "lists": list(map(asdict, inventory.lists)),
    }


def _group_by_prefix(things: Collection[Thing]) -> list[Fields]:
    """Group the items by the first folder level at which their names differ, and count each group by category."""
    first_name = min((each.name for each in things), default="")
    last_name = max((each.name for each in things), default="")
    shared = common_prefix([first_name, last_name]).rfind("/") + 1
    groups: dict[str, dict[ThingClass, Tally]] = {}
    for thing in things:
        folder_end = thing.name.find("/", shared) + 1
        prefix = thing.name[: folder_end or shared]
        if prefix not in groups:
            prefix = prefix if len(groups) < PREFIXES_MAX else OTHERS
            groups.setdefault(prefix, defaultdict(Tally))
        groups[prefix][thing.kind].add(thing.name, thing.size)

    def sort_key_by_unexplained_size(prefix: str) -> tuple[int, int, str]:
        unexplained = groups[prefix][ThingClass.UNEXPLAINED]
        return -unexplained.bytes, -unexplained.count, prefix

    ranked = sorted(groups, key=sort_key_by_unexplained_size)
    return [{"prefix": each, **{name: asdict(groups[each][kind]) for kind, name in CLASSES.items()}} for each in ranked]


def print_report(output: Output, fields: Fields) -> None:
    if output.is_structured:
        print_record(output, fields, (), "")
        return
    classes = [each for each in CLASSES.values() if each != "mentioned" or fields[each]["count"]]
    names = [*classes, "missing"]
    if fields["skipped"]["count"]:
        names.append("skipped")
    samples_max = None if output is Output.WIDE else SAMPLES_SHOWN_MAX
    columns = (
        Column("CLASS"),
        Column("COUNT", lambda row: f"{row['count']:,}"),
        Column("SIZE", lambda row: format_bytes(row["bytes"]) if row["bytes"] else None),
        Column("SAMPLES", lambda row: ", ".join(row["samples"][:samples_max])),
    )
    print_rows(output, [{"class": name, **fields[name]} for name in names], columns, "")
    prefixes = fields["prefixes"]
    if len(prefixes) > 1:
        by_prefix = [
            Column("PREFIX", lambda row: row["prefix"] or "(top)"),
            *map(_build_count_and_size_column, classes),
            Column("SAMPLE", lambda row: next(iter(row["unexplained"]["samples"]), None)),
        ]
        print_data("")
        print_rows(output, prefixes[:PREFIXES_SHOWN_MAX], by_prefix, "")
        if len(prefixes) > PREFIXES_SHOWN_MAX:
            print_data(f"and {len(prefixes) - PREFIXES_SHOWN_MAX:,} more, which -o json shows")
    print_lists(output, fields)


def print_lists(output: Output, fields: Fields) -> None:
    if fields.get("lists"):
        print_data("")
        print_rows(output, fields["lists"], LIST_COLUMNS, "")


def _build_count_and_size_column(name: str) -> Column:
    return Column(name.upper(), lambda row: _format_count_and_size(row[name]))


def _format_count_and_size(tally: Mapping[str, int]) -> str:
    size = f" ({format_bytes(tally['bytes'])})" if tally["bytes"] else ""
    return f"{tally['count']:,}{size}" if tally["count"] else ""

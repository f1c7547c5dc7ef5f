"""Counts the files of each class, in all and for each folder, and builds the fields that `-o json` prints.

A *folder* here stands for all that differ only in dates, ids and shards, so `photos/2026/01/` counts as `photos/`.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from itertools import islice

from garbagetruck.cli.scan.databases.findings import FileClass, Findings, Source
from garbagetruck.cli.scan.inventory import MENTIONS_MAX, Tally
from garbagetruck.cli.scan.report import OTHERS, PREFIXES_MAX
from garbagetruck.survey.rules.shapes import Shapes

CLASSES_WITHOUT_CLUSTER = tuple(each for each in FileClass if each >= FileClass.REFERENCED)
CLASSES_WITH_CLUSTER = (FileClass.TRACKED, FileClass.KEPT, *CLASSES_WITHOUT_CLUSTER)
SOURCE_FIELDS = {FileClass.REFERENCED: ("named_by", "column"), FileClass.MENTIONED: ("mentioned_by", "table")}
"""For the classes that have sources: the JSON field that lists them, and the field of each one's label."""


@dataclass(slots=True)
class Counts:
    """The files of one folder, or of the whole place."""

    by_class: defaultdict[int, Tally] = field(default_factory=lambda: defaultdict(Tally))
    by_source: defaultdict[tuple[int, Source], Tally] = field(default_factory=lambda: defaultdict(Tally))

    def count(self, *kinds: FileClass) -> int:
        return sum(self.by_class[kind].count for kind in kinds if kind in self.by_class)

    def list_sources(self, kind: FileClass) -> list[tuple[Source, Tally]]:
        """Return what names or mentions the files of a class, beginning with the source that has the most."""
        found = [(source, tally) for (its_kind, source), tally in self.by_source.items() if its_kind == kind]
        return sorted(found, key=lambda each: (-each[1].count, each[0]))


@dataclass(frozen=True, slots=True)
class Summary:
    """All that the report says of the files."""

    findings: Findings
    total: Counts
    folders: Mapping[str, Counts]
    """By their names, which are empty or end with a slash. Those with the most unexplained bytes come first."""


def summarize(findings: Findings) -> Summary:
    files = findings.look.files
    groups: dict[str, Counts] = {}
    others = Counts()
    shapes = Shapes(files)
    for file, kind in enumerate(findings.classes):
        if kind == FileClass.LEFT_OUT:
            continue
        path = files.get_path(file)
        group = shapes.find_group(files.get_raw_path(file)).decode(errors="surrogateescape")
        if group not in groups and len(groups) < PREFIXES_MAX:
            groups[group] = Counts()
        counts = groups.get(group, others)
        name = findings.name_start + path
        counts.by_class[kind].add(name, files.sizes[file])
        for source in findings.list_sources(file):
            counts.by_source[kind, source].add(name, files.sizes[file])
    folders = {findings.name_start + (group and f"{group}/"): counts for group, counts in groups.items()}
    if others.by_class:
        folders[OTHERS] = others
    ranked = dict(sorted(folders.items(), key=_rank_folder))
    return Summary(findings, _add_up(ranked.values()), ranked)


def _rank_folder(folder: tuple[str, Counts]) -> tuple[int, int, str]:
    name, counts = folder
    unexplained = counts.by_class[FileClass.UNEXPLAINED]
    return -unexplained.bytes, -unexplained.count, name


def _add_up(folders: Iterable[Counts]) -> Counts:
    total = Counts()
    for counts in folders:
        for kind, tally in counts.by_class.items():
            total.by_class[kind].absorb(tally)
        for key, tally in counts.by_source.items():
            total.by_source[key].absorb(tally)
    return total


def build_fields(summary: Summary, classes: Iterable[FileClass], missing: Tally, skipped: Tally) -> dict[str, object]:
    """Return the report's fields. `missing` has the references of lists that match no file."""
    findings = summary.findings
    classes = list(classes)
    all_missing = Tally()
    columns = []
    for column, names in findings.look.columns.items():
        its_missing = Tally(names.missing, 0, names.missing_samples)
        all_missing.absorb(its_missing)
        fields = {"database": column.database, "column": column.label, "values": names.values}
        columns.append(fields | {"missing": asdict(its_missing)})
    all_missing.absorb(missing)
    mentioned = islice(findings.list_files(FileClass.MENTIONED), MENTIONS_MAX)
    return {
        **_build_fields_of_counts(summary.total, classes),
        "missing": asdict(all_missing),
        "skipped": asdict(skipped),
        "prefixes": [
            {"prefix": name, **_build_fields_of_counts(counts, classes)} for name, counts in summary.folders.items()
        ],
        "databases": list(findings.look.has_text),
        "columns": columns,
        "mentions": [{"name": findings.get_name(file), "place": findings.locate_mention(file)} for file in mentioned],
    }


def _build_fields_of_counts(counts: Counts, classes: Iterable[FileClass]) -> dict[str, object]:
    fields: dict[str, object] = {kind.name.lower(): asdict(counts.by_class[kind]) for kind in classes}
    for kind, (name, word) in SOURCE_FIELDS.items():
        sources = counts.list_sources(kind)
        fields[name] = [{"database": each.database, word: each.label, **asdict(tally)} for each, tally in sources]
    return fields

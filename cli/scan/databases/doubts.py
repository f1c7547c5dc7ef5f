"""Detects signs that the databases do not account for the files that are in use. This module does no I/O.

The signs have the names of those for lists of references, in `guards.py`, and --allow overrides them in the same way.
"""

import math

from garbagetruck.base.plurals import counted
from garbagetruck.cli.scan.databases.findings import FileClass, Findings
from garbagetruck.cli.scan.databases.summary import Counts, Summary
from garbagetruck.cli.scan.guards import ColumnCount, Doubt, describe_unmatched_columns
from garbagetruck.cli.scan.report import OTHERS, PREFIXES_MAX
from garbagetruck.survey.databases.definitions import is_definitions
from garbagetruck.survey.suggestions.indexes import Indexes

NEWER_FILES_MIN = 20
NEWER_BY_S = 86_400
"""If so many unexplained files are this much newer than every named one, their rows may be in another database."""
STUB_BYTES_MAX = 256
"""An `index.html` of this size only keeps a web server from listing its folder."""
EXAMPLES_MAX = 3

_IN_USE = (FileClass.TRACKED, FileClass.KEPT, FileClass.REFERENCED, FileClass.DERIVED)


def find_doubts(summary: Summary, unreadable: str) -> dict[Doubt, str]:
    """Return each sign that files in use may look unexplained, with a warning to print.

    `unreadable` describes a symbolic link that could not be followed, if there is one.
    """
    findings = summary.findings
    unverified = (_describe_newer_files(findings), _describe_unread_index(findings), unreadable)
    found = {
        Doubt.EMPTY: _describe_database_without_names(findings),
        Doubt.UNMATCHED: _describe_columns_without_files(findings),
        Doubt.LOOKALIKE: _describe_mentions(findings),
        Doubt.MAJORITY: _describe_unexplained_folders(summary),
        Doubt.UNVERIFIED: ". And ".join(filter(None, unverified)),
    }
    return {doubt: text for doubt, text in found.items() if text}


def describe_unseen_originals(summary: Summary, prefix: str) -> str:
    """Return a warning if only a part was listed, because a thumbnail is recognized by its original."""
    if not (prefix and summary.total.count(FileClass.UNEXPLAINED)):
        return ""
    return (
        f"only {prefix!r} was listed; check that no unexplained file was made from a file in use outside it, as a"
        " thumbnail is"
    )


def _describe_database_without_names(findings: Findings) -> str:
    look = findings.look
    naming = {column.database for column in look.columns}
    title = next((each for each in look.has_text if each not in naming), None)
    if title is None:
        return ""
    if not look.files:
        return "the scan found no file; this may be the wrong folder or prefix"
    if not look.has_text[title]:
        return f"{title} has no text, so no column names any file; this may be the wrong database"
    return f"no column of {title} names any file; this may be the wrong database or folder"


def _describe_columns_without_files(findings: Findings) -> str:
    return describe_unmatched_columns(
        ColumnCount(column.label, names.values, names.missing, next(iter(names.missing_samples), ""))
        for column, names in findings.look.columns.items()
    )


def _describe_mentions(findings: Findings) -> str:
    """A young file stays anyway, and a link or a default is no sign that a column was overlooked."""
    changed_s = findings.look.files.changed_s
    old = (file for file in findings.list_files(FileClass.MENTIONED) if changed_s[file] <= findings.young_after_s)
    in_rows = (file for file in old if (column := findings.look.mentions[file]) and not is_definitions(column))
    first = next(in_rows, None)
    if first is None:
        return ""
    return (
        f"rows mention {counted(1 + sum(1 for _ in in_rows), 'file')} that no column names, such as"
        f" {findings.get_name(first)!r} in {findings.locate_mention(first)}; such files are never imported, but check"
        " that the application does not use others under names that the scan cannot read"
    )


def _describe_unexplained_folders(summary: Summary) -> str:
    """Each folder is checked separately, so that large ones cannot hide one whose files have no rows."""
    folders = [(name, counts) for name, counts in summary.folders.items() if _is_mostly_unexplained(counts)]
    if not folders:
        if OTHERS in summary.folders and summary.folders[OTHERS].count(FileClass.UNEXPLAINED):
            return f"only {PREFIXES_MAX:,} folders can be checked for a majority of unexplained files; scan a part"
        return ""
    listed = ", ".join(
        f"{repr(name) if name else 'the top folder'} ({counts.count(FileClass.YOUNG, FileClass.UNEXPLAINED):,} of"
        f" {counts.count(*FileClass):,})"
        for name, counts in folders[:EXAMPLES_MAX]
    )
    more = f" and {counted(len(folders) - EXAMPLES_MAX, 'other folder')}" if folders[EXAMPLES_MAX:] else ""
    return (
        f"more files are unexplained or young than in use in {listed}{more}; does the application find them without a"
        " row, as it may an avatar by its user's id, or is a database missing?"
    )


def _is_mostly_unexplained(counts: Counts) -> bool:
    """Neither young nor mentioned files show that rows account for a folder, so they cannot outweigh the others."""
    unexplained = counts.count(FileClass.UNEXPLAINED)
    return unexplained > 0 and unexplained + counts.count(FileClass.YOUNG) > counts.count(*_IN_USE)


def _describe_newer_files(findings: Findings) -> str:
    look = findings.look
    modified_s = look.files.modified_s
    named_s = (each for file, each in enumerate(modified_s) if look.is_named(file) and math.isfinite(each))
    limit_s = max(named_s, default=math.inf) + NEWER_BY_S
    newer = sum(modified_s[file] > limit_s for file in findings.list_files(FileClass.UNEXPLAINED))
    if newer < NEWER_FILES_MIN:
        return ""
    return (
        f"{newer:,} unexplained files were modified over a day after the newest file that a row names; the database"
        " may be an old copy, or the application may have moved to another one"
    )


def _describe_unread_index(findings: Findings) -> str:
    """Return a warning if a playlist or page in use lies beside or above an unexplained file, which it may list."""
    files = findings.look.files

    def is_mentioned(file: int) -> bool:
        return findings.classes[file] == FileClass.MENTIONED

    def is_in_use(file: int) -> bool:
        return findings.classes[file] in _IN_USE or (is_mentioned(file) and files.sizes[file] > STUB_BYTES_MAX)

    indexes = Indexes(files, is_in_use, is_mentioned)
    for file in findings.list_files(FileClass.UNEXPLAINED):
        nearest = indexes.find(files.get_raw_path(file))
        index = nearest.file if nearest else indexes.find_at_top()
        if index is not None:
            return (
                f"the playlist or page {findings.get_name(index)!r} is in use, and the scan reads no file; check that"
                f" no such file lists unexplained ones, such as {findings.get_name(file)!r}"
            )
    return ""

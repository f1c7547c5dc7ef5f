"""Builds the query that names the derived files of a database's rows, and checks it by running it.

The query also reads drafts and histories, so that a thumbnail stays as long as its original does.
"""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.errors import SurveyError
from garbagetruck.survey.first_look import FirstLook
from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.columns import SEPARATOR, Column
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.matching import Matcher
from garbagetruck.survey.rules.query import match_query
from garbagetruck.survey.rules.tables import is_history
from garbagetruck.survey.suggestions.derived import FILES_MIN, Derived
from garbagetruck.survey.suggestions.dialects import Source, write_statement
from garbagetruck.survey.suggestions.templates import Example, Part, Template, learn_templates, shorten_for_bare_names

EXAMPLES_MAX = 1_000
"""The most derived files from which the templates of one column are learned."""
STATEMENTS_MAX = 40
COVERED_SHARE_MIN = 0.9
"""A statement is suggested only if it really returns this share of the examples from which it was learned."""


_FIXED_START = re.compile(r"(?:\w+://[^/]*)?/?[^/0-9]{3,}/")

type _Statement = tuple[Source, Template]


class CheckedQuery(NamedTuple):
    """A query that has been run."""

    sql: str
    matched: Sequence[int]
    """The result of `match_query`."""


class _Lesson(NamedTuple):
    source: Source
    example: Example
    file: int


def build_query(
    look: FirstLook, derived: Derived, in_drafts: Mapping[int, Column], database: Database
) -> CheckedQuery | None:
    """Return the query, or None if too few files follow from the values of this database. Raise `SurveyError`.

    `in_drafts` has the originals in use that no declared column names, each with a column that has it.
    """
    lessons = [
        lesson
        for column, files in _sample_by_column(look, derived, in_drafts, database.title).items()
        for lesson in _find_values(look.files, derived, database, column, files)
    ]
    plan = _plan_statements(lessons, look.columns)
    plan = dict.fromkeys(_list_further_statements(look, database, plan), ()) | plan
    statements = [
        sql
        for (source, template), files in sorted(plan.items(), key=lambda each: repr(each[0]))
        if _is_covering(look.files, database, sql := write_statement(database, source, template), files)
    ]
    if not statements:
        return None
    sql = " UNION ALL ".join(statements)
    try:
        matched = match_query(look.files, database.run_query(sql))
    except SurveyError:
        return None
    return CheckedQuery(sql, matched) if any(matched[file] for file in derived.list_needed()) else None


def _sample_by_column(
    look: FirstLook, derived: Derived, in_drafts: Mapping[int, Column], title: str
) -> dict[Column, list[int]]:
    """Return some derived files for each column that names or mentions their originals, spread over the place."""
    naming = [(column, names.claims) for column, names in look.columns.items() if column.database == title]
    samples: defaultdict[Column, list[int]] = defaultdict(list)
    seen: Counter[Column] = Counter()
    strides: defaultdict[Column, int] = defaultdict(lambda: 1)
    for file in derived.list_needed():
        original = derived.originals[file]
        columns = [column for column, its_claims in naming if claims.is_naming(its_claims[original])]
        if (mention := in_drafts.get(original)) and mention.database == title:
            columns.append(mention)
        for column in columns:
            seen[column] += 1
            if seen[column] % strides[column] == 0:
                samples[column].append(file)
            if len(samples[column]) > EXAMPLES_MAX:
                del samples[column][::2]
                strides[column] *= 2
    return samples


def _find_values(
    files: Files, derived: Derived, database: Database, column: Column, sample: Sequence[int]
) -> Iterator[_Lesson]:
    """Yield each file of the sample with a value of the column that names its original."""
    by_original = defaultdict(list)
    for file in sample:
        by_original[derived.originals[file]].append(file)
    originals = list(by_original)
    matcher = Matcher(Files(map(files.__getitem__, originals)))
    for text in database.read([column]):
        for value in set(text.values.split(SEPARATOR)) if by_original else ():
            for string, is_json in _list_strings(value.decode(errors="replace")):
                fits = matcher.match(string.encode(errors="replace"))
                for number in (each for fit in fits if claims.is_naming(fit.claim) for each in fit.files):
                    for file in by_original.pop(originals[number], ()):
                        yield _Lesson(Source(column, is_json), Example(string, files.get_path(file)), file)


def _list_strings(value: str) -> Iterator[tuple[str, bool]]:
    """Yield the strings of a JSON value, each with True, or else the value itself with False."""
    try:
        nodes = [json.loads(value)] if value.startswith(("[", "{")) else None
    except ValueError, RecursionError:
        nodes = None
    if nodes is None:
        yield value, False
    while nodes:
        match nodes.pop():
            case str(string):
                yield string, True
            case list(elements):
                nodes += elements
            case dict(members):
                nodes += members.values()
            case _:
                pass


def _plan_statements(lessons: Sequence[_Lesson], declared: Collection[Column]) -> dict[_Statement, Sequence[int]]:
    """Return each source with each of its templates, and the files that they must return."""
    templates = learn_templates([each.example for each in lessons])
    counts = Counter(templates)
    groups = defaultdict(list)
    for lesson, template in zip(lessons, templates, strict=True):
        if template and counts[template] >= FILES_MIN:
            groups[lesson.source, template].append(lesson)
    plan: dict[_Statement, Sequence[int]] = {}
    for (source, template), group in sorted(groups.items(), key=lambda each: -len(each[1]))[:STATEMENTS_MAX]:
        values = [each.example.value for each in group]
        start = _find_fixed_start(values) if source.is_json or source.column not in declared else ""
        is_bare = not any("/" in each for each in values)
        key = source._replace(start=start), shorten_for_bare_names(template) if is_bare else template
        plan[key] = [each.file for each in group]
    return plan


def _list_further_statements(look: FirstLook, database: Database, plan: Collection[_Statement]) -> Iterator[_Statement]:
    """Yield statements that have no file yet, but may get some: for the other columns of paths, and for histories."""
    of_paths = [
        column
        for column, names in look.columns.items()
        if column.database == database.title
        if names.example and names.example[0] == look.files.get_path(names.example[1])
    ]
    histories = list(filter(is_history, database.list_columns())) if plan else []
    for source, template in plan:
        if source.column in of_paths and _only_appends(template):
            yield from ((Source(each), template) for each in of_paths)
        if source.column in look.columns:
            yield from ((source._replace(column=each), template) for each in histories if _is_copy(each, source.column))


def _is_copy(history: Column, column: Column) -> bool:
    """Return True for `shop_historicalphoto.image` and `shop_photo.image`."""
    subject = column.table.lower().rpartition("_")[2].removesuffix("s")
    return history.name == column.name and subject in history.table.lower()


def _only_appends(template: Template) -> bool:
    return template[0] == Part() and all(isinstance(each, str) for each in template[1:])


def _find_fixed_start(values: Sequence[str]) -> str:
    """Return the first folder of the values, with a URL's host before it, if they share it and SQL can say it."""
    start, *others = {found[0] if (found := _FIXED_START.match(each)) else "" for each in values}
    return start if not others and start.isprintable() and "\\" not in start else ""


def _is_covering(files: Files, database: Database, sql: str, wanted: Sequence[int]) -> bool:
    try:
        matched = match_query(Files(map(files.__getitem__, wanted)), database.run_query(sql))
    except SurveyError:  # for example, the server is too old for a function, or some JSON is invalid
        return False
    return sum(map(bool, matched)) >= len(wanted) * COVERED_SHARE_MIN

"""Tells `config check` what would keep the surveys of a handler's declarations from being complete. This blocks."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing

from garbagetruck.base.commands import PROGRAM, argument_words, format_inline
from garbagetruck.base.references import Declaration
from garbagetruck.cluster.handlers.examining import Findings
from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.errors import SurveyError
from garbagetruck.survey.reading import check_rights
from garbagetruck.survey.surveying import find_columns, shorten_labels


def examine_declarations(open_database: Callable[[], Database], declarations: Sequence[Declaration]) -> Findings:
    """Read the first values of each declaration, and check the right to read all else."""
    problems = []
    warnings = []
    try:
        with closing(open_database()) as database:
            for declaration in declarations:
                key = f"references.{declaration.name}"
                if problem := _find_problem(database, declaration):
                    problems.append(f"{key}: {problem}")
                else:
                    warnings += [f"{key}: {each}" for each in _find_warnings(database, declaration)]
    except SurveyError as error:
        problems.append(str(error))
    return Findings(problems=problems, warnings=warnings)


def _find_problem(database: Database, declaration: Declaration) -> str:
    try:
        next(database.read(find_columns(database, shorten_labels(declaration, database).columns)), None)
        if declaration.query:
            next(database.run_query(declaration.query), None)
    except SurveyError as error:
        return str(error)
    return ""


def _find_warnings(database: Database, declaration: Declaration) -> Iterator[str]:
    columns = database.list_columns()
    for pattern in declaration.ignore:
        if not any(each.is_ignored([pattern]) for each in columns):
            yield f"{pattern!r} in `ignore` covers no table or column with text; write it as `garbagetruck scan` does"
    try:
        check_rights(database, declaration.ignore)
        has_triggers = database.read_dropped_values(declaration.name) is not None
    except SurveyError as error:
        yield f"nothing is deleted in the place, because {error}"
        return
    if has_triggers:
        remove = format_inline(PROGRAM, "handler", "sql", *argument_words(declaration.handler), "--remove")
        yield f"the database has the triggers of version 0.8; after the first survey, run the SQL that {remove} prints"

"""Renders the file of handlers that `scan --declare` writes.

Invariants:

- It contains no password.
- As it is written, it lets only those files go that a survey has seen named. `query`, `ignore` and `unnamed` are only
  suggested, each in a comment of one line.
- Every database is declared, because a database that is not declared spares no file.
"""

import os
import re
import shlex
import tomllib
from collections.abc import Iterator, Sequence
from itertools import zip_longest

from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import format_bytes, printable
from garbagetruck.cli.scan.declaring_stores import describe_store
from garbagetruck.cli.scan.declaring_toml import can_quote, explain, quote, quote_all
from garbagetruck.cluster.handlers.sql.address import may_have_secret
from garbagetruck.storage.postgres.address import Address
from garbagetruck.storage.postgres.tls_mode import CHOOSE_TLS_MODE, lacks_tls_mode
from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.first_look import FirstLook
from garbagetruck.survey.rules.evidence import WHOLE_PLACE
from garbagetruck.survey.suggestions.records import Amount, Ignore, Query, Suggestions, Unnamed

NO_PATHS = "SELECT NULL"
"""The query of a database that has no column for the place. It names no file, but the database is searched."""

_VARIABLE = re.compile(r"[A-Za-z][A-Za-z0-9_]*")
_HEADER = (
    "Written by `garbagetruck scan`, for `garbagetruck up --handlers`. A file goes once the columns below have named it"
    " and no longer do, unless any other column still mentions it. To accept a suggestion, remove the `# ` before it."
)


def render_handlers(
    look: FirstLook,
    databases: Sequence[Database],
    suggestions: Suggestions,
    place: str,
    endpoint_url: str = "",
    addresses: Sequence[str] = (),
) -> str:
    """Return the text of the file. Raise `SurveyError` if there is nothing to declare.

    `place` is the scanned folder, or the URL of a bucket or prefix at `endpoint_url`. `addresses` are those of the
    databases as the user gave them. They only serve to find the variables that hold them.
    """
    columns = [each for each in look.columns if can_quote(each.label)]
    if not columns:
        raise _explain_missing_columns(look)
    store = describe_store(place, endpoint_url)
    lines = [*explain(_HEADER), "", "[handlers.store]", *store.lines]
    last_naming = [each for each in databases if each.title in {column.database for column in columns}][-1]
    for number, (database, address) in enumerate(zip_longest(databases, addresses), 1):
        name = "app" if number == 1 else f"app{number}"
        lines += [
            "",
            f"[handlers.{name}]",
            'kind = "sql"',
            *_describe_address(database, address or "", f"{name.upper()}_DSN"),
        ]
        lines += ["", f"[handlers.{name}.references.{store.place_name}]", f"place = {quote(store.place)}"]
        if own := [each.label for each in columns if each.database == database.title]:
            lines.append(f"columns = {quote_all(own)}")
        else:
            lines += explain("No column here names these files. A query without paths lets its mentions spare them.")
            lines.append(f"query = {quote(NO_PATHS)}")
        if own and (query := suggestions.queries.get(database.title)) and can_quote(query.sql):
            lines += _suggest_query(query)
        if ignore := suggestions.ignores.get(database.title):
            lines += _suggest_ignore(ignore)
        if suggestions.unnamed and database is last_naming:
            lines += _suggest_unnamed(suggestions.unnamed)
    return "\n".join(lines) + "\n"


def list_unset_variables(text: str) -> list[str]:
    """Return the variables from which a rendered file takes a database's address, and which are not exported."""
    addresses = (each.get("dsn") for each in tomllib.loads(text)["handlers"].values())
    return [each["env"] for each in addresses if isinstance(each, dict) and each["env"] not in os.environ]


def _explain_missing_columns(look: FirstLook) -> SurveyError:
    if not look.files:
        problem = "the place has no files"
        remedy = "scan it once the application has stored some"
    elif not any(look.has_text.values()):
        problem = "the database has no text at all"
        remedy = "check that --database is the one that the application uses"
    else:
        problem = "no column names the files"
        remedy = "check that the place and the database belong together; if paths are made from ids, write a `query`"
    return SurveyError(Failure.NOT_FOUND, f"there is nothing to declare, because {problem}", remedy)


def _describe_address(database: Database, address: str, new_variable: str) -> Iterator[str]:
    """Yield the option `dsn`. A node takes an address that has a password only from a variable or a file."""
    title = database.title
    if database.kind == "sqlite":
        yield f"dsn = {quote(title)}"
        return
    if variable := _find_variable(address):
        yield from explain(f"The nodes need this variable, which had the address of {title} during the scan.")
    elif may_have_secret(address or title):
        variable = new_variable
        yield from explain("Give the nodes the address in this variable, with its password:")
        yield f"##   export {variable}={printable(shlex.quote(title))}"
    yield from explain('For a password that is not in the address, add password_file = "/path/to/a/file".')
    yield f"dsn = {{ env = {quote(variable)} }}" if variable else f"dsn = {quote(title)}"
    if database.kind == "postgresql":
        parsed = Address(title)
        if not (parsed.database and all(each.name for each in parsed.hosts)):
            yield from explain("Complete the address: the nodes need its host and its database.")
        if lacks_tls_mode(parsed, parsed.hosts, {}):
            yield from explain(f"The nodes need an sslmode for another machine: {CHOOSE_TLS_MODE}.")


def _find_variable(address: str) -> str:
    """Return the name of a variable that has exactly this address, or ""."""
    names = sorted(
        name for name, value in os.environ.items() if value and value == address and _VARIABLE.fullmatch(name)
    )
    return "DATABASE_URL" if "DATABASE_URL" in names else next(iter(names), "")


def _suggest_query(query: Query) -> Iterator[str]:
    yield ""
    yield from explain(
        f"Suggestion: name the files that are made from others, as {query.example[0]} is from {query.example[1]}."
        f" That keeps {_describe(query.keeps)} now, and frees each of them once the query no longer names it,"
        " even if a text such as a draft still mentions its original."
    )
    yield f"# query = {quote(query.sql)}"


def _suggest_ignore(ignore: Ignore) -> Iterator[str]:
    text = "Suggestion: let these tables spare no file, if they only log, cache or index. They can mention a file long"
    text += f" after its row is gone, and today they alone spare {_describe(ignore.spares)}."
    if ignore.frees.files:
        text += f" Together with `unnamed`, this frees {_describe(ignore.frees)} now."
    yield ""
    yield from explain(text)
    yield f"# ignore = {quote_all(filter(can_quote, ignore.patterns))}"


def _suggest_unnamed(unnamed: Unnamed) -> Iterator[str]:
    where = "the whole place" if WHOLE_PLACE in unnamed.folders else "these folders"
    text = f"Suggestion: also delete the files in {where} that no row has ever named. That frees "
    text += f"{_describe(unnamed.frees)} now"
    if unnamed.frees != unnamed.frees_without_ignore:
        text += f", or {_describe(unnamed.frees_without_ignore)} without `ignore`"
    text += f". The oldest are {', '.join(unnamed.samples)}." if unnamed.samples else "."
    yield ""
    yield from explain(text)
    yield from explain(
        "You vouch that every file there is needed only while a declared database names or mentions it, and that no"
        " code, template, sent link or other database relies on one."
    )
    for count, example in unnamed.strangers:
        yield from explain(f"Check the {count:,} files with names like {example}: all of them would go.")
    if unnamed.needs_query.files:
        yield from explain(f"Take it only with `query`, or you lose {_describe(unnamed.needs_query)} in use.")
    yield f"# unnamed = {quote_all(unnamed.folders)}"


def _describe(amount: Amount) -> str:
    return f"{counted(amount.files, 'file')} ({format_bytes(amount.size)})"

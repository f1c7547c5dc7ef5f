"""Holds what the flags of `scan` ask for, and checks that they fit together. Problems are raised as `UsageError`."""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from garbagetruck.base.commands import shell_quote
from garbagetruck.base.files import path_is_file, path_is_link
from garbagetruck.base.object_stores import OBJECT_STORES, find_store_of_url, parse_object_url
from garbagetruck.cli.exits import UsageError
from garbagetruck.cli.listings.formats import Format
from garbagetruck.cli.scan.guards import Doubt

_DATABASE_ADDRESS = re.compile(r"(?:postgres(?:ql)?|mysql|mariadb)(?:\+\w+)?://", re.IGNORECASE)


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)  # an address may have a password
class Request:
    """The values of the flags. One that was not given is empty."""

    started_s: float
    folder: str
    bucket: str
    listing: str
    prefix: str
    endpoint_url: str
    older_than_ms: int
    databases: Sequence[str]
    declare: str
    cleanups: Sequence[str]
    references: Sequence[str]
    argv: Sequence[str]
    import_file: str
    name: str
    allowed: Sequence[Doubt]
    format: Format | None
    columns: Sequence[str]
    listing_format: Format | None
    listing_column: str | None

    @property
    def has_lists(self) -> bool:
        return bool(self.references or self.argv)


def check_request(request: Request) -> None:
    _check_addresses(request)
    _check_store(request)
    _check_lists(request)
    _check_cleanup(request)
    if request.declare:
        _check_declare(request)
    if request.import_file and (request.has_lists or request.databases):
        check_import_file(request)


def _check_addresses(request: Request) -> None:
    """Refuse a database's address in the wrong place, before another error can quote its password."""
    if "" in request.databases:
        raise UsageError("is empty; is its shell variable set?", flag="--database")
    others = {
        "--folder": [request.folder],
        "--bucket": [request.bucket],
        "--listing": [request.listing],
        "--prefix": [request.prefix],
        "--endpoint-url": [request.endpoint_url],
        "--declare": [request.declare],
        "--import-file": [request.import_file],
        "--references": request.references,
        "COMMAND": request.argv[:1],
    }
    for flag, values in others.items():
        if any(map(_DATABASE_ADDRESS.match, values)):
            raise UsageError("is the address of a database; give that with --database", flag=flag)


def _check_store(request: Request) -> None:
    if sum(map(bool, (request.folder, request.bucket, request.listing))) != 1:
        raise UsageError("specify exactly one store, with --folder, --bucket or --listing")
    if request.bucket and request.prefix:
        store = find_store_of_url(request.bucket) or OBJECT_STORES[0]
        raise UsageError(f"write a bucket's prefix into --bucket, as in {store.url_start}media/tmp/", flag="--prefix")
    if request.listing and request.databases:
        problem = "cannot be compared with --database, because it may be outdated, or pass off folders as files"
        raise UsageError(f"{problem}; use --folder or --bucket, or give --references", flag="--listing")


def _check_lists(request: Request) -> None:
    if [*request.references, request.listing].count("-") > 1:
        raise UsageError("only one list can come from stdin; save the others in files")
    list_count = len(request.references) + (1 if request.argv else 0)
    if len(request.columns) > 1 and len(request.columns) != list_count:
        raise UsageError("must be given once, or once for each list of references", flag="--column")
    if request.columns and request.databases and not request.has_lists:
        raise UsageError("is for lists of references; in a database the scan finds the columns itself", flag="--column")


def _check_cleanup(request: Request) -> None:
    if request.cleanups[1:]:
        raise UsageError("is given twice; give only the cleanup for the scanned files", flag="--cleanup")
    if request.cleanups:
        return
    add_cleanup = f"add --cleanup {shell_quote(_suggest_template(request))}"
    if request.import_file:
        raise UsageError(f"needs a cluster, and the cleanup that deletes a file; {add_cleanup}", flag="--import-file")
    if request.has_lists or request.listing:
        raise UsageError(f"a scan with lists needs a cluster, and each file's cleanup; {add_cleanup}")
    if not request.databases:
        raise UsageError(f"add --database DSN to compare the files with a database, or {add_cleanup} to ask a cluster")


def _suggest_template(request: Request) -> str:
    if url := parse_object_url(request.bucket):
        return f"HANDLER,{url.store.bucket_word}={url.bucket}:key={{key}}"
    return "file:path={path}"


def _check_declare(request: Request) -> None:
    file = request.declare
    if not request.databases:
        problem = "needs --database, whose columns it declares"
    elif request.prefix:
        problem = "declares a whole folder, so it cannot be combined with --prefix; give the subfolder as --folder"
    elif file == "-" or file.endswith("/"):
        problem = f"{file} is not a file's name; specify one such as handlers.toml"
    elif os.path.lexists(file):
        problem = f"{file} exists, and may have your edits; specify another file, or remove it first"
    elif request.import_file and os.path.realpath(file) == os.path.realpath(request.import_file):
        problem = f"{file} is also the import file; specify another file"
    elif not os.access(Path(file).parent, os.W_OK):
        problem = f"cannot be written in {Path(file).parent}; specify a path in a writable folder"
    else:
        return
    raise UsageError(problem, flag="--declare")


def check_import_file(request: Request, database_files: Sequence[str] = ()) -> None:
    """Raise `UsageError` if the import file cannot be written, or would replace something that the scan reads."""
    file = request.import_file
    path = Path(file)
    read = [*request.references, request.listing, *database_files]
    if file == "-" or (os.path.lexists(path) and (path_is_link(path) or not path_is_file(path))):
        problem = f"{file} is not a regular file; specify another path"
    elif os.path.realpath(file) in [os.path.realpath(each) for each in read if each]:
        problem = f"{file} is an input of this scan; specify another file"
    elif not os.access(path.parent, os.W_OK):
        problem = f"cannot be written in {path.parent}; specify a path in a writable folder"
    else:
        return
    raise UsageError(problem, flag="--import-file")

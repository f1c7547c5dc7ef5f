"""Finds out the format of a listing, and reads it."""

from collections.abc import Iterator
from enum import StrEnum
from typing import IO, Annotated

import typer

from garbagetruck.cli.listings.rows import Row
from garbagetruck.reading import TextError, decode


class Format(StrEnum):
    LINES = "lines"
    NUL = "nul"
    CSV = "csv"
    PSQL = "psql"
    JSON = "json"
    S3_LS = "s3-ls"
    S3_INVENTORY = "s3-inventory"


FormatFlag = Annotated[Format | None, typer.Option("--format", help="The listing's format, if it is ambiguous.")]
ColumnFlag = Annotated[
    str | None,
    typer.Option("--column", metavar="NAME", help="The column with the names; its number if there is no header."),
]


def read_rows(file: IO[bytes], *, format: Format | None = None, column: str | None = None) -> Iterator[Row]:  # noqa: A002  # the flag's name
    """Each row that names something. Raises `TextError`, also after some rows: act on none before the last."""
    if column or format not in {None, Format.LINES, Format.NUL}:
        raise TextError("is not a list of names", "write one name a line")
    content = file.read()
    names = content.decode(errors="surrogateescape").split("\0") if b"\0" in content else decode(content).split("\n")
    return (Row(line, name) for line, name in enumerate(names, 1) if name)

"""Reads S3 listings: the output of `aws s3 ls`, and S3 Inventory reports with or without their manifest.

Only the current version of an object becomes a row. Folder markers are skipped, because a folder's name would refer to
everything inside it.
"""

import hashlib
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import unquote_plus

from garbagetruck.base.files import path_is_file
from garbagetruck.base.reading import TextError
from garbagetruck.cli.listings.columns import parse_size, parse_time
from garbagetruck.cli.listings.rows import Row
from garbagetruck.cli.listings.tables import Layout, read_records
from garbagetruck.cli.listings.text import Text

LS_START = re.compile(
    r"\s*(?: {8}PRE .*/\r?$|Total Objects: \d)|\d{4}-\d\d-\d\d \d\d:\d\d:\d\d +\d[\d.]* ", re.MULTILINE
)

_LS_LINE = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d) +(\d{1,18}(?:\.\d)?)(?: (Bytes?|[KMGTPE]iB))? (.+)")
_LS_TOTAL = re.compile(r" *Total (?:Objects: (\d{1,18})|Size: .*)")
_LS_KEY_AT = len("2026-01-02 03:04:05 1234567890 ")
_BUCKET = re.compile(r"[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]")
_INVENTORY_TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{3})?Z")
_FLAGS = {"true", "false"}


def read_ls_output(text: Text) -> Iterator[Row]:
    """Yield the objects in the output of `aws s3 ls --recursive`."""
    count = 0
    for number, raw in enumerate(text.lines(), 1):
        line = raw.removesuffix("\r")
        if found := _LS_LINE.fullmatch(line):
            count += 1
            time, size, unit, key = found.groups()
            if unit and found.start(3) == _LS_KEY_AT:  # the supposed unit is really the start of the key
                unit = None
                key = line[_LS_KEY_AT:]
            if not key.endswith("/"):
                scale = 1_024 ** "BKMGTPE".index(unit[0]) if unit else 1
                yield Row(number, key, round(float(size) * scale), parse_time(time))
        elif total := _LS_TOTAL.fullmatch(line):
            if total[1] and int(total[1]) != count:
                raise TextError(f"says {line.strip()!r} after {count:,} objects", "list the bucket again")
            count = 0
        elif line.lstrip().startswith("PRE "):
            problem = f"lists a folder in line {number}, but not the objects in that folder"
            raise TextError(problem, "list the bucket with `aws s3 ls --recursive`")
        elif line.strip():
            problem = f"is not the output of `aws s3 ls` in line {number}"
            raise TextError(problem, "if a key has a line break, use `aws s3api list-objects-v2`")


def is_inventory(text: Text) -> bool:
    """Return True if the text looks like a data file of S3 Inventory.

    An inventory's keys are URL-encoded, and other CSV must not be decoded by mistake. So every line must begin with the
    same bucket name, and two of three signs must be present: gzip, quoted cells, and a time in the inventory's format.
    """
    lines = [each for each in text.first_lines() if each]
    cells = [each.strip('"') for each in lines[0].split(",")] if lines else []
    if not cells[1:] or not _BUCKET.fullmatch(cells[0]) or cells[0].isdecimal():
        return False
    if not all(each.lstrip('"').startswith((f'{cells[0]}",', f"{cells[0]},")) for each in lines):
        return False
    signs = [text.was_gzipped, lines[0].startswith('"'), any(map(_INVENTORY_TIME.fullmatch, cells[2:]))]
    return signs.count(True) > signs.count(False)


def read_inventory(text: Text, schema: Sequence[str] = (), lines_before: int = 0) -> Iterator[Row]:
    """Yield the current objects of one S3 Inventory data file.

    `schema` lists the columns, as the manifest gives them. Without it, the columns are inferred from the first line.
    """
    for line, cells in read_records(text, Layout(",", None)):
        if not cells:
            continue
        schema = schema or _infer_schema(cells)
        if len(cells) != len(schema):
            raise TextError(f"has {len(cells)} columns in line {line}, not {len(schema)}", "check that it is complete")
        fields = dict(zip(schema, cells, strict=True))
        if fields.get("islatest", "").lower() == "false" or fields.get("isdeletemarker", "").lower() == "true":
            continue
        key = fields["key"] = unquote_plus(fields["key"], errors="surrogateescape")
        if key and not key.endswith("/"):
            size = parse_size(fields.get("size", ""))
            time = parse_time(fields.get("lastmodifieddate", ""))
            yield Row(lines_before + line, key, size, time, fields)


def read_manifest(manifest: Mapping[str, Any], path: Path | None) -> Iterator[Row]:
    """Yield the rows of all data files that an S3 Inventory manifest names. Line numbers continue across the files."""
    if (kind := manifest.get("fileFormat", "CSV")) != "CSV":
        raise TextError(f"is the manifest of an inventory in {kind}", "set the inventory's format to CSV")
    if path is None:
        raise TextError("is a manifest, whose data files cannot be found from a pipe", "name the file itself")
    try:
        schema = [each.strip().lower() for each in manifest["fileSchema"].split(",")]
        files = [
            (_find_data_file(path, each["key"].rpartition("/")[2]), each.get("MD5checksum"))
            for each in manifest["files"]
        ]
        schema.index("key")
    except TextError:
        raise
    except AttributeError, KeyError, TypeError, ValueError:
        raise TextError("is not a manifest of S3 Inventory", "fetch manifest.json again") from None
    line = 0
    for part, checksum in files:
        try:
            for row in _read_data_file(part, checksum, schema, line):
                line = row.line
                yield row
        except TextError as error:
            raise TextError(f"names {part}, which {error.problem}", error.remedy) from None
        except OSError as error:
            raise TextError(f"names {part}, which cannot be read: {error.strerror}", "check its permissions") from None


def _read_data_file(path: Path, checksum: object, schema: Sequence[str], lines_before: int) -> Iterator[Row]:
    with path.open("rb") as file:
        if checksum and hashlib.file_digest(file, partial(hashlib.md5, usedforsecurity=False)).hexdigest() != checksum:
            raise TextError("does not have the manifest's checksum", "download it again, and do not decompress it")
        file.seek(0)
        yield from read_inventory(Text.from_file(file), schema, lines_before)


def _find_data_file(manifest: Path, name: str) -> Path:
    """Return the path of a data file that the manifest names. S3 puts it in `data`, beside the manifest's folder."""
    folder = manifest.resolve().parent
    for each in (folder.parent / "data", folder / "data", folder):
        if path_is_file(each / name):
            return each / name
    raise TextError(f"names the data file {name!r}, which is missing", f"put it in {folder.parent / 'data'}")


def _infer_schema(cells: Sequence[str]) -> list[str]:
    """Infer an inventory's column names from one line, using the fixed order of the optional columns."""
    if not cells[1:] or cells[1] == "Key":
        raise TextError("is not an S3 Inventory, which has a bucket and a key, and no header", "leave --format out")
    schema = ["bucket", "key"]
    if cells[4:] and {cells[3].lower(), cells[4].lower()} <= _FLAGS:
        schema += ["versionid", "islatest", "isdeletemarker"]
    rest = list(cells[len(schema) :])
    if rest and (rest[0].isdecimal() or not rest[0]):  # a delete marker has no size
        schema.append("size")
        del rest[0]
    if rest and _INVENTORY_TIME.fullmatch(rest[0]):
        schema.append("lastmodifieddate")
    return schema + [str(at + 1) for at in range(len(schema), len(cells))]

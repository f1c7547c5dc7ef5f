"""A listing gives exactly its names, or a message with the cause and the flag that decides."""

import csv
import datetime as dt
import gzip
import hashlib
import io
import json
import os
import tracemalloc
from urllib.parse import quote_plus

import pytest
from typer.testing import CliRunner

from garbagetruck.base.reading import TextError
from garbagetruck.cli.app import app
from garbagetruck.cli.exits import UsageError
from garbagetruck.cli.listings import text
from garbagetruck.cli.listings.formats import Format, open_rows
from garbagetruck.cli.listings.rows import Row
from garbagetruck.cli.listings.template import Template
from garbagetruck.client import Cleanup, connect
from tests.unit.cli.running import fields

NAMES = ["a.jpg", "ä b+c%20.png", "d,e;f|{g}:h=😀.txt"]
TIME = "2026-01-02T03:04:05.000Z"
TIME_S = dt.datetime(2026, 1, 2, 3, 4, 5, tzinfo=dt.UTC).timestamp()


def rows(content, **flags):
    return list(open_rows(io.BytesIO(content.encode() if isinstance(content, str) else content), **flags)[1])


def names(content, **flags):
    return [each.name for each in rows(content, **flags)]


def table(records, **dialect):
    csv.writer(out := io.StringIO(), **{"lineterminator": "\n", **dialect}).writerows(records)
    return out.getvalue()


def inventory(records):
    return table([["media", quote_plus(key), *more] for key, *more in records], quoting=csv.QUOTE_ALL)


DUMP = json.dumps(
    [
        {"model": "auth.group", "pk": 1, "fields": {"name": "staff"}},
        {"model": "app.upload", "pk": 1, "fields": {"file": "a.jpg"}},
    ]
)
NUMBERED = [["id", "path"], *enumerate(NAMES)]
LAYOUTS = {
    "lines": "\n".join(NAMES),
    "one column": table([["Path"], *([each] for each in NAMES)]),
    "csv": table([*NUMBERED, [9, ""]]),
    "semicolons": "sep=;\n" + table(NUMBERED, delimiter=";"),
    "tabs": table(NUMBERED, delimiter="\t"),
    "title": "Uploads,\n,\n" + table(NUMBERED) + ",\n",
    "joined": table(NUMBERED[:2]) + "\ufeff" + table([NUMBERED[0], *NUMBERED[2:]]),
    "psql -A": "path\n" + "\n".join(NAMES) + "\n\n(4 rows)\n",
    "psql": "SET\n path\n------\n" + "".join(f" {each}\n" for each in NAMES) + " \n(4 rows)\n\nTime: 1 ms\n",
    "s3 ls": "".join(f"2026-01-02 03:04:05          7 {each}\n" for each in ["up/", *NAMES]) + "\nTotal Objects: 4\n",
    "inventory": inventory([each, 7, TIME] for each in ["up/", *NAMES]),
    "array": json.dumps([*NAMES, None], ensure_ascii=False),
    "objects": "".join(json.dumps({"id": 1, "path": each}) + "\n" for each in [*NAMES, None]),
    "dumpdata": json.dumps([{"model": "app.upload", "pk": 1, "fields": {"file": each}} for each in NAMES], indent=2),
    "s3api": json.dumps({"Contents": [{"Key": each} for each in ["up/", *NAMES]], "Prefix": ""}, indent=4),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_format_gives_the_same_names(layout):
    content = LAYOUTS[layout]
    for end in ("\n", "\r\n", "\r"):
        for encoding in ("utf-8", "utf-8-sig"):
            encoded = content.replace("\n", end).encode(encoding)
            assert names(encoded) == names(gzip.compress(encoded)) == NAMES, (end, encoding)


WIDE_ENCODINGS = ("utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be")


@pytest.mark.parametrize("encoding", WIDE_ENCODINGS)
def test_i1_utf16_is_refused_with_or_without_a_mark(encoding):
    others = ["a.jpg", "漢字.txt", "漢字\r\n写真\r\n", "фотография\n", "a.jpg\0b.jpg\0"]
    for content in (*LAYOUTS.values(), *others):
        for pack in (bytes, gzip.compress):
            with pytest.raises(TextError, match=r"as UTF-16 has; save it as UTF-8"):
                rows(pack(content.encode(encoding)))


@pytest.mark.parametrize("form", Format)
def test_i1_no_format_makes_utf16_a_list(form):
    for encoding in WIDE_ENCODINGS:
        with pytest.raises(TextError):
            rows("a.jpg\r\nb.jpg\r\n".encode(encoding), format=form)


@pytest.mark.parametrize("lines", [1, 100, text.PIECE_BYTES // 10])
def test_i1_utf16_that_powershell_has_appended_is_refused(lines):
    with pytest.raises(TextError, match="as UTF-16 has"):
        rows(b"photos/a.jpg\n" * lines + "b.jpg\r\n".encode("utf-16-le"))


@pytest.mark.parametrize("layout", ["lines", "csv", "semicolons", "psql", "s3 ls", "array"])
def test_i1_windows_1252_is_refused(layout):
    with pytest.raises(TextError, match=r"such as Windows-1252; save it as UTF-8"):
        rows(LAYOUTS[layout].encode("cp1252", "ignore"))


@pytest.mark.parametrize("piece_bytes", [50, text.PIECE_BYTES])
def test_i1_gzip_that_is_cut_or_damaged_is_no_shorter_list(monkeypatch, piece_bytes):
    monkeypatch.setattr(text, "PIECE_BYTES", piece_bytes)
    packed = gzip.compress("".join(f"photos/{each}.jpg\n" for each in range(100)).encode(), mtime=0)
    assert len(rows(packed)) == 100
    for size in range(2, len(packed)):
        with pytest.raises(TextError, match="cut off"):
            rows(packed[:size])
        with pytest.raises(TextError, match="cut off"):
            rows(packed + packed[:size])
    with pytest.raises(TextError, match="damaged"):
        rows(packed[:-8] + bytes(8))


@pytest.mark.parametrize(
    ("content", "flags", "expected"),
    [
        ("", {}, []),
        ("id,path\n", {}, []),
        ("null\n", {}, []),
        (" path \n------\n(0 rows)\n", {}, []),
        ('{\n"RequestCharged": null,\n"Prefix": ""\n}', {}, []),
        ("a\0b\0", {"format": "nul"}, ["a", "b"]),
        ("".join(f"{each}\0" for each in range(30)), {}, list(map(str, range(30)))),
        (' a\n\0"b"\0\0path', {"format": "nul"}, [" a\n", '"b"', "path"]),
        ("./a\0./b\nc\0\n", {}, ["./a", "./b\nc"]),
        (b"caf\xe9\0", {}, [os.fsdecode(b"caf\xe9")]),
        ("[2020] a.jpg\n{b}.jpg\n", {}, ["[2020] a.jpg", "{b}.jpg"]),
        ("a.jpg\nb.jpg\nkey,value\n", {}, ["a.jpg", "b.jpg", "key,value"]),
        ("a.jpg\n\npath\nb.jpg\n", {}, ["a.jpg", "path", "b.jpg"]),
        ("path\npath\n", {}, ["path"]),
        ('path\n a \n"b"\nc,d\n', {"format": "lines"}, ["path", " a ", '"b"', "c,d"]),
        ('id,path\n1,"a\r\nb"\n2, c\n', {"format": "csv"}, ["a\r\nb", " c"]),
        ('id, path\n1, a\n2, "b,c"\n', {}, ["a", "b,c"]),
        ("1,a\n2,b\n", {"column": "2"}, ["a", "b"]),
        ('"a,b"\nc\n', {"column": "1"}, ["a,b", "c"]),
        ("avatar\na\n(1 row)\n", {"column": "Avatar"}, ["a"]),
        ("path,thumbnail\na,b\n", {"column": "thumbnail"}, ["b"]),
        ("id|path\n1|a,b\n(1 row)\nid|path\n2|c\n(1 row)\n", {}, ["a,b", "c"]),
        (" id | path \n----+------\n  1 | a|b\n(1 row)\n\n key \n-----\n c\n(1 Zeile)\n", {}, ["a|b", "c"]),
        ("2026-01-02 03:04:05          7 KiB  a \n", {}, ["KiB  a "]),
        ('"media","a+b"\n', {"format": "s3-inventory"}, ["a b"]),
        ('"a"\n"b"\n', {"format": "json"}, ["a", "b"]),
        ("[1, 2]", {}, ["1", "2"]),
        ('title\tpath\n"two\nlines"\ta\n', {}, ["a"]),
        ('{"resources": ["x"], "path": "a"}\n{"path": "b", "resources": []}', {}, ["a", "b"]),
        ('{"Contents": "text",\n"path": "a"}', {}, ["a"]),
        ('{"Name": "media", "Contents": [{"Key": "a"}]}\n', {}, ["a"]),
        (DUMP, {"column": "file"}, ["a.jpg"]),
        (DUMP, {"column": "fields.file"}, ["a.jpg"]),
        (gzip.compress(b"a\n", mtime=0) + gzip.compress(b"b\n", mtime=0), {}, ["a", "b"]),
    ],
)
def test_names_are_exact(content, flags, expected):
    assert names(content, **flags) == expected


@pytest.mark.parametrize(
    ("content", "flags", "message"),
    [
        ("1,a.jpg\n2,b.jpg\n", {}, "no header.*--column.*--format lines"),
        ("id,avatar\n1,a.jpg\n", {}, "begins with 'id', 'avatar'.*--column"),
        ('"media","a+b"\n', {}, "--format s3-inventory"),
        ("1,a.jpg\nid,path\n2,b.jpg\n", {}, "no header"),
        ("1,a;b\n2,c;d\n", {"column": "2"}, "delimiter is not clear"),
        ("id,path\n1,a\n", {"column": "2"}, "--column 'path'"),
        ("id,path\n1,a\n", {"column": "file"}, "column 'file'"),
        ("path,thumbnail_path\na,b\n", {}, "several columns.*'path', 'thumbnail_path'.*--column"),
        ("id,path\n1,a,b\n", {}, "3 columns in line 2"),
        ("id,path\n1,a\n2", {}, "1 column in line 3"),
        ('id,path\n1,"a\n2,b\n', {}, "not CSV in line 2"),
        ("id,path\n1,a\npath,id\nb,2\n", {}, "another order in line 3"),
        ("id,path\n1,a \n", {}, "space.*--format csv"),
        ("id,path\n1,1.23E+15\n", {}, "spreadsheet"),
        (" a.jpg\n", {}, "space.*-At.*--format lines"),
        ('a\n"b,c"\n', {}, "line 2, which is in quotes"),
        ("a\\\\b\n", {}, "escape"),
        ('// today\n[{"path":"a"}]\n', {}, "line 1, which looks like a comment"),
        ("$ aws s3 ls\n2026-01-02 03:04:05          7 a\n", {}, "of another format"),
        ("a\nb\rc\n", {}, "carriage return"),
        ("avatar\na\n(1 row)\n", {}, "psql's count"),
        ("path\na\nb\n(1 row)\n", {}, "line break"),
        (" path \n------\n a   +\n b\n(1 row)\n", {}, "line break.*psql --csv"),
        (" path \n------\n a\n", {}, "cut off"),
        (" path \n------\n a \n(1 row)\n", {}, "spaces"),
        (" path \n------\n a\n(1 row)\nb\nc\n", {}, "after its table"),
        ("+------+\n| path |\n", {}, "drawn borders"),
        ("-[ RECORD 1 ]\npath | a\n", {}, "drawn borders"),
        ("total 4\n-rw-r--r-- 1 me me 1 Jan 2 03:04 a\n", {}, "ls -l"),
        ("                           PRE up/\n", {}, "--recursive"),
        ("2026-01-02 03:04:05          7 a\nb\n", {}, "line 2"),
        ("2026-01-02 03:04:05          7 a\nTotal Objects: 2\n", {}, "after 1 object"),
        ('{"Contents": [{"Key": "a"}], "NextToken": "x"}', {}, "only a part.*--max-items"),
        ('{"CommonPrefixes": [{"Prefix": "a/"}]}', {}, "--delimiter"),
        ('{"resources": [{"resource": "a"}], "next_page_token": "x"}', {}, "only a part"),
        ('{"files": ["a"]}', {}, "jq '.*files"),
        ("old:\na.jpg\n\nold/b:\nc.jpg\n", {}, "ls -R.*find FOLDER"),
        (".:\na.jpg\n", {}, "ls -R"),
        ("a.jpg\n\nold:\nb.jpg\n", {}, "line 3.*ls -R"),
        ('title\tpath\n"The long walk\ta\nx\tb\nVinyl 12"\tc\n', {}, "line 2.*includes the next rows"),
        ('path|title\na|"The long walk\nb|Vinyl 12"\n', {}, "includes the next rows"),
        ('{"resources": ["b"], "path": "a"}', {}, "both a list and a name.*jq -s"),
        (DUMP, {}, "several models.*--column"),
        (DUMP, {"column": "photo"}, "no column 'photo', only 'pk', 'name', 'file'"),
        ('{"path": "a"}\n{"key": "b"}\n', {}, "other keys in entry 2"),
        ('{"path": ["a", "b"]}\n', {}, "a name that is not a string"),
        ('[{"path": "a"}, {"path": "b"}', {}, "not JSON"),
        ('{"fileSchema": "Bucket, Key", "files": []}', {}, "pipe"),
        ('{"fileSchema": "", "fileFormat": "Parquet"}', {}, "Parquet"),
        ("a\0b\0", {}, "UTF-16.*--format nul"),
        ("a\0b\nc\n", {}, "line end instead of NUL"),
        ("a\0b\0", {"format": "lines"}, "--format nul"),
        ("a.jpg\0", {"column": "2"}, "leave --column out"),
        (b"a\ncaf\xe9\n", {}, "line 2 is in another encoding"),
        (gzip.compress(b"a\nb\n", mtime=0)[:-4], {}, "cut off"),
        (gzip.compress(b"a\n", mtime=0) + b"b\n", {}, "damaged"),
        (b"PK\x03\x04\x14\0", {}, "spreadsheet"),
        (bytes(100), {}, "not text"),
    ],
)
def test_ambiguous_input_is_refused_with_cause(content, flags, message):
    with pytest.raises(TextError, match=message):
        rows(content, **flags)


@pytest.mark.parametrize(
    ("size", "time", "expected"),
    [
        ("7", TIME, (7, TIME_S)),
        ("0.0", "2026-01-02 04:04:05+01", (0, TIME_S)),
        ("", f"{TIME_S:.0f}", (None, TIME_S)),
        ("1.234", f"{TIME_S:.0f}000", (None, TIME_S)),
        ("-1", "01/02/2026", (None, None)),
        ("7", "20260102", (7, None)),
        ("7", "0001-01-01T00:00:00Z", (7, None)),
    ],
)
def test_unclear_size_or_time_is_unknown(size, time, expected):
    (row,) = rows(f"path,Size,last_modified\na,{size},{time}\n")
    assert (row.size, row.modified_s) == expected


def test_s3_listings_give_size_and_time():
    local = dt.datetime.fromtimestamp(TIME_S, dt.UTC).astimezone()
    for content in (
        f"{local:%Y-%m-%d %H:%M:%S}       2048 a\n",
        f"{local:%Y-%m-%d %H:%M:%S}    2.0 KiB a\n",
        inventory([["a", 2048, TIME, "etag"]]),
        json.dumps({"Contents": [{"Key": "a", "LastModified": TIME, "Size": 2048}]}),
    ):
        assert [each[:4] for each in rows(content)] == [(1, "a", 2048, TIME_S)]


def test_inventory_gives_only_current_versions():
    versions = [["gone", "v2", "true", "true", "", TIME], ["gone", "v1", "false", "false", 1, TIME]]
    assert [each[1:4] for each in rows(inventory([*versions, ["a", "", "true", "false", 7, TIME]]))] == [
        ("a", 7, TIME_S)
    ]


def test_manifest_needs_all_its_files_unchanged(tmp_path):
    (data := tmp_path / "data").mkdir()
    (manifest := tmp_path / "2026-01-02T01-00Z/manifest.json").parent.mkdir()
    files = []
    for at, name in enumerate(NAMES):
        (data / f"{at}.csv.gz").write_bytes(packed := gzip.compress(inventory([[name, TIME]]).encode()))
        files.append({"key": f"inventory/data/{at}.csv.gz", "MD5checksum": hashlib.md5(packed).hexdigest()})
    manifest.write_text(
        json.dumps({"fileFormat": "CSV", "fileSchema": "Bucket, Key, LastModifiedDate", "files": files})
    )

    def read():
        with manifest.open("rb") as file:
            return [each[:4] for each in open_rows(file)[1]]

    assert read() == [(line, name, None, TIME_S) for line, name in enumerate(NAMES, 1)]
    (data / "1.csv.gz").write_bytes(gzip.compress(b""))
    with pytest.raises(TextError, match=r"1\.csv\.gz, which does not have the manifest's checksum"):
        read()
    (data / "1.csv.gz").unlink()
    with pytest.raises(TextError, match="missing"):
        read()


@pytest.mark.parametrize("layout", LAYOUTS)
def test_rows_are_read_across_pieces(monkeypatch, layout):
    for size in range(90, 100):
        monkeypatch.setattr(text, "PIECE_BYTES", size)
        assert names(LAYOUTS[layout]) == names(gzip.compress(LAYOUTS[layout].encode())) == NAMES


def test_memory_does_not_grow_with_the_listing():
    file = io.BytesIO(gzip.compress((b"a" * 9_999 + b"\n") * 2_000, 1))
    tracemalloc.start()
    try:
        assert sum(1 for _ in open_rows(file)[1]) == 2_000
        assert tracemalloc.get_traced_memory()[1] < 5 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("form", [None, *Format])
def test_endless_zeros_are_refused(monkeypatch, form):
    monkeypatch.setattr(text, "BLANK_BYTES_MAX", 1)
    with open("/dev/zero", "rb") as file, pytest.raises(TextError):  # noqa: PTH123  # a device
        list(open_rows(file, format=form)[1])


# -- templates ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "given", ["s3,bucket={Bucket}:key={{{path}", '{"handler":"s3","bucket":"{bucket}","key":"{{{key}"}']
)
def test_name_stays_text_in_a_template(given):
    name = 'a,bucket=b:{key}"'
    row = Row(1, name, fields={"bucket": "media"})
    assert Template.parse(given).fill(row) == Cleanup("s3", bucket="media", key="{" + name)


@pytest.mark.parametrize("title", ["container", "bucket"])
def test_row_of_another_container_does_not_fit_a_template(title):
    row = Row(1, "a", fields={title: "other"})
    with pytest.raises(TextError, match="names the container 'other'"):
        Template.parse("blobs,container=media:key={key}").fill(row)
    assert Template.parse("docker:container={name}").fill(row) == Cleanup("docker", container="a")


def test_reads_the_listing_of_gcloud_that_the_guide_asks_for():
    (row,) = rows('bucket,name,size,modified\nmedia,"up/a, ""b"".jpg",3,2026-01-02T03:04:05+0000\n')
    assert (row.name, row.size, row.modified_s, row.fields["bucket"]) == ('up/a, "b".jpg', 3, TIME_S, "media")


@pytest.mark.parametrize("given", ["file:path=a", "file:path={path", "file:path={}", "{path}"])
def test_bad_template_is_wrong_usage(given):
    with pytest.raises(UsageError):
        Template.parse(given)


# -- resource import ----------------------------------------------------------------------------------------------


async def test_import_takes_every_format(api, tmp_path):
    for at, content in enumerate(LAYOUTS.values()):
        (tmp_path / "listing").write_text(content)
        report = await fields(
            api, f"resource import {tmp_path}/listing --cleanup file:path={{path}} --name up/{{name}}"
        )
        assert report["already_there" if at else "imported"] == report["lines"] == len(NAMES)
    async with connect(f"127.0.0.1:{api.port}", timeout=30) as truck:
        for name in NAMES:
            assert (await truck.resources.get(f"up/{name}")).cleanup == Cleanup("file", path=name)


@pytest.mark.parametrize(
    ("content", "flags", "exit_code", "message"),
    [
        ("path\n\na\nb\na\n", "--cleanup file:path={path}", 1, "line 5: names 'a', as line 3 does"),
        (b"a\0caf\xe9\0", "--cleanup file:path={path}", 1, "line 2: resource is not valid Unicode"),
        ("path,user\na,1\nb,\n", "--cleanup file:path=up/{user} --skip-bad", 1, "no value for {user} in line 3"),
        ("path,user\na,1\n", "--cleanup file:path={usr}", 1, "use {name}, {path}, {user}"),
        ("id,path\n1,a\n", "--cleanup file:path={path} --column id", 1, "add --column path"),
        ("path,ttl\na,30d\n", "--cleanup file:path={path}", 1, "'ttl' column"),
        (LAYOUTS["inventory"], "--cleanup s3,bucket=other:key={key}", 1, "names the bucket 'media'"),
        ("a\n", "", 1, "--cleanup 'file:path={path}'"),
        ("a\n", "--format lines", 2, "need a template"),
        ("a\n", "--cleanup file:path={path} --name a", 2, "no placeholder"),
    ],
)
def test_ambiguous_import_is_refused(content, flags, exit_code, message):
    ran = CliRunner().invoke(app, ["resource", "import", "-", *flags.split()], content)
    assert ran.exit_code == exit_code
    assert message in ran.stderr

"""An import accounts for every line, sends nothing when a line is bad, and may be repeated."""

import asyncio
import io
import json
from itertools import chain, repeat
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from garbagetruck.base.reading import TextError
from garbagetruck.cli.app import app
from garbagetruck.cli.commands import resource_import as commands
from garbagetruck.cli.importing import importer
from garbagetruck.cli.importing import lines as import_lines
from garbagetruck.cli.importing.importer import ImportReport, derive_request_id, import_batch
from garbagetruck.cli.importing.lines import BadLine, ImportLine, read_lines
from garbagetruck.cli.listings import documents, spool
from garbagetruck.cli.listings import text as pieces
from garbagetruck.cli.listings.spool import spool_input
from garbagetruck.cli.listings.text import LINE_BYTES_MAX
from garbagetruck.client import Cleanup, LeaseRequest, Unavailable, connect
from garbagetruck.cluster.machine.records import Resource, ResourceState
from tests.unit.api.stand import stand
from tests.unit.cli.running import fields, output_of


def read(*lines: object) -> list[ImportLine | BadLine]:
    texts = [line if isinstance(line, bytes) else json.dumps(line).encode() for line in lines]
    return list(read_lines(io.BytesIO(b"\n".join(texts) + b"\n"), 86_400_000, None))


def line(name: str, **more: object) -> dict[str, object]:
    return {"resource": name, "cleanup": f"file:path={name}", **more}


def wanted(*names: str) -> list[ImportLine]:
    return [each for each in read(*map(line, names)) if isinstance(each, ImportLine)]


# -- lines --------------------------------------------------------------------------------------------------------


def test_flags_supply_line_defaults() -> None:
    short, full = read(
        line("a"),
        {
            "resource": "b",
            "cleanup": {"handler": "file", "path": "b", "root": "fast"},
            "ttl": "30m",
            "grace": "10s",
            "labels": {"team": "billing"},
        },
    )
    assert short == ImportLine(1, "a", (Cleanup("file", path="a"),), 86_400_000, None, {})
    assert full == ImportLine(2, "b", (Cleanup("file", path="b", root="fast"),), 1_800_000, 10_000, {"team": "billing"})


@pytest.mark.parametrize(
    ("bad", "problem"),
    [
        (b"{", "is not JSON"),
        (b"\xff", "such as Windows-1252"),
        ("{}".encode("utf-16-le"), "as UTF-16 has"),
        (b"[" * 500_000, "nested more than 32 levels"),
        (b"[" * 50_000 + b"]" * 50_000, "nested more than 32 levels"),
        (b"# uploads", "at '# uploads"),
        (b'{"resource": "a", "cleanup": "file:path=a", "cleanup": "file:path=b"}', "'cleanup' is given twice"),
        (b'{"labels": ' + b"[" * 40 + b"]" * 40 + b"}", "nested more than 32 levels"),
        (b"7", "is not a JSON object"),
        (b'{"resource": "\\ud800", "cleanup": "file:path=a"}', "not valid Unicode"),
        (b" " * LINE_BYTES_MAX + b" {}", "is longer than 1048576 bytes"),
        ({"cleanup": "file:path=a"}, "resource is null; write the resource's name"),
        (line("x" * 1_025), "at most 1024 bytes are allowed"),
        ({"resource": "a"}, "has no cleanup, so nothing would ever be done"),
        (line("a", cleanup="file"), "write HANDLER:key=value"),
        (line("a", cleanup={"path": "a"}), 'needs a "handler"'),
        (line("a", cleanup=7), "cleanup"),
        (line("a", cleanup=[]), 'needs a "handler"'),
        (line("a", state="cleaned", generation=1), "was cleaned"),
        (line("a", state="live", generation=1, holds=[7]), "holds or grace_ms are malformed"),
        (line("a", ttl=30), "ttl is 30; write a number and a unit, as in 30m"),
        (line("a", ttl="soon"), "ttl: 'soon' is not a duration"),
        (line("a", grace="-1s"), "grace: '-1s' is not a duration"),
        (line("a", labels=["x"]), "labels are"),
        (line("a", labels={"x": 1}), "labels are"),
        (line("a", holder="me"), "unknown key 'holder'; the valid keys are resource, cleanup, ttl, grace, labels"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_line_is_reported_with_its_number(bad: object, problem: str) -> None:
    first, second, third = read(line("before"), bad, line("after"))
    assert isinstance(second, BadLine)
    assert second.line == 2
    assert problem in second.problem
    assert isinstance(first, ImportLine)
    assert isinstance(third, ImportLine)
    assert third.line == 3


def test_duplicate_resource_cites_first_line() -> None:
    assert read(line("a"), b"", line("a"))[1] == BadLine(3, "names 'a', as line 1 does; name each resource once")


def test_too_many_lines_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(import_lines, "LINES_MAX", 2)
    found = read(line("a"), line("b"), line("c"), line("d"))
    assert [isinstance(each, BadLine) for each in found] == [False, False, True]
    assert "split the import" in getattr(found[2], "problem", "")


def test_an_import_needs_no_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spool.tempfile, "tempdir", str(tmp_path / "missing"))
    (tmp_path / "lines").write_text(f"{json.dumps(line('a'))}\n{json.dumps(line('b'))}\n")
    with spool_input(str(tmp_path / "lines")) as (file, _):
        assert list(read_lines(file, 86_400_000, None)) == wanted("a", "b")
    with (tmp_path / "lines").open("a") as file:
        file.write("\n" * LINE_BYTES_MAX)
    monkeypatch.setattr(spool, "MEMORY_BYTES_MAX", 10)
    with pytest.raises(OSError, match="set TMPDIR"), spool_input(str(tmp_path / "lines")):
        pass


def test_request_id_derives_from_batch_content() -> None:
    assert derive_request_id(wanted("a", "b"), "h") == derive_request_id(wanted("a", "b"), "h")
    others = {
        derive_request_id(wanted("a"), "h"),
        derive_request_id(wanted("b", "a"), "h"),
        derive_request_id(wanted("a", "b"), "other"),
    }
    assert len(others | {derive_request_id(wanted("a", "b"), "h")}) == 4
    assert len(derive_request_id(wanted("a"), "h")) <= 64


# -- against an API -----------------------------------------------------------------------------------------------


async def test_i6_repeated_import_is_idempotent() -> None:
    async with stand() as api, connect(f"127.0.0.1:{api.port}") as truck:
        first, again, more = ImportReport(), ImportReport(), ImportReport()
        await import_batch(truck, wanted("a", "b", "c"), "importer", first)
        await import_batch(truck, wanted("a", "b", "c"), "importer", again)
        await import_batch(truck, wanted("a", "b", "c", "d"), "importer", more)
        assert (first.imported, first.already_there, first.refused) == (3, 0, 0)
        assert (again.imported, again.already_there) == (0, 3)
        assert (more.imported, more.already_there) == (1, 3)
        for name in ("a", "b", "c", "d"):
            resource = api.gateway.machine.resource("default", name)
            assert isinstance(resource, Resource)
            assert len(resource.leases) == 1


async def test_i6_renewed_trial_is_already_there() -> None:
    async with stand() as api, connect(f"127.0.0.1:{api.port}") as truck:
        trial = await truck.acquire("a", holder="importer", ttl="30m", cleanup="file:path=a")
        api.gateway.apply(at_ms=api.gateway.clock_ms + 1_000)
        await truck.renew(trial.id, ttl="1h")
        assert (await truck.get_lease(trial.id)).kind == "heartbeat"
        await import_batch(truck, read(line("a") | {"ttl": "30m"}), "importer", again := ImportReport())
        assert (again.imported, again.already_there) == (0, 1)


async def test_i6_resent_batch_applies_once() -> None:
    """Nobody knew of it when the next look was taken, so it is sent again: under the id that follows from its lines."""
    request_id = derive_request_id(wanted("a", "b"), "importer")
    requests = [LeaseRequest(resource=name, holder="importer", ttl=60.0) for name in ("a", "b")]
    async with stand() as api, connect(f"127.0.0.1:{api.port}") as truck:
        first = await truck.acquire_many(requests, request_id=request_id)
        second = await truck.acquire_many(requests, request_id=request_id)
        assert [getattr(each, "id", "") for each in first] == [getattr(each, "id", "") for each in second]
        assert api.gateway.machine.summary().leases == 2


async def test_resource_kept_since_is_imported_again() -> None:
    """The second call has the request id of the first, whose answer is a lease that is over."""
    async with stand() as api, connect(f"127.0.0.1:{api.port}") as truck:
        await import_batch(truck, wanted("a", "b"), "importer", ImportReport())
        async for lease in truck.list_leases(holder="importer"):
            await truck.release(lease.id, keep_resource=True)
        again = ImportReport()
        await import_batch(truck, wanted("a", "b"), "importer", again)
        assert (again.imported, again.already_there) == (2, 0)
        for name in ("a", "b"):
            resource = api.gateway.machine.resource("default", name)
            assert isinstance(resource, Resource), "the cluster knows it"
            assert len(resource.leases) == 1


async def test_i1_orphan_gets_new_trial_lease() -> None:
    """Its first one ran out while cleanups were paused: to call it there would be to let it be cleaned after all."""
    async with stand() as api, connect(f"127.0.0.1:{api.port}") as truck:
        await import_batch(truck, wanted("a", "b"), "importer", ImportReport())
        async for lease in truck.list_leases(holder="importer"):
            if lease.resource == "a":
                await truck.release(lease.id)
        again = ImportReport()
        await import_batch(truck, wanted("a", "b"), "importer", again)
        assert (again.imported, again.already_there, again.refused) == (1, 1, 0)
        resource = api.gateway.machine.resource("default", "a")
        assert isinstance(resource, Resource)
        assert resource.state is ResourceState.LIVE


async def test_refused_lines_do_not_stop_the_rest() -> None:
    async with stand() as api, connect(f"127.0.0.1:{api.port}") as truck:
        report = ImportReport()
        lines = [*read(line("a"), line("b", cleanup="file:path=a"), line("c", cleanup="ftp:path=c"), line("d"))]
        await import_batch(truck, [each for each in lines if isinstance(each, ImportLine)], "importer", report)
        assert (report.imported, report.refused) == (2, 2)
        assert [(each["line"], each["resource"], each["reason"]) for each in report.refusals] == [
            (2, "b", "TARGET_IN_USE"),
            (3, "c", "UNKNOWN_HANDLER"),
        ]


async def test_conflicting_cleanup_is_refused() -> None:
    async with stand() as api, connect(f"127.0.0.1:{api.port}") as truck:
        await truck.acquire("a", holder="h", ttl=30.0, cleanup=Cleanup("file", path="elsewhere"))
        report = ImportReport()
        await import_batch(truck, wanted("a"), "importer", report)
        assert [each["reason"] for each in report.refusals] == ["CLEANUP_CONFLICT"]


# -- the command --------------------------------------------------------------------------------------------------


def test_nothing_is_sent_when_a_line_is_bad(tmp_path: Path) -> None:
    file = tmp_path / "lines.jsonl"
    file.write_text('{"resource": "a", "cleanup": "file:path=a"}\n{"resource": "b"}\n')
    ran = CliRunner().invoke(app, ["resource", "import", str(file), "-o", "json"])
    assert ran.exit_code == 1
    report = json.loads(ran.stdout)
    assert (report["lines"], report["bad"], report["imported"], report["next_line"]) == (2, 1, 0, 1)
    assert [(each["line"], each["reason"]) for each in report["refusals"]] == [(2, "BAD_LINE")]
    assert "Nothing was sent" in ran.stderr


def test_unreachable_cluster_prints_resume_line() -> None:
    text = '{"resource": "a", "cleanup": "file:path=a"}\n'
    arguments = ["resource", "import", "-", "--timeout", "200ms", "-o", "json"]
    ran = CliRunner().invoke(app, arguments, input=text)
    assert ran.exit_code == 3
    report = json.loads(ran.stdout)
    assert (report["lines"], report["imported"], report["next_line"]) == (1, 0, 1)
    assert "--from-line 1" in ran.stderr


def test_missing_file_is_usage_error(tmp_path: Path) -> None:
    ran = CliRunner().invoke(app, ["resource", "import", str(tmp_path / "none")])
    assert ran.exit_code == 2
    assert "No such file" in ran.stderr


TWO = [line("ä"), line("b")]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize(
    "text",
    [
        "\r\n".join(json.dumps(each, ensure_ascii=False) for each in TWO),
        "\n".join(json.dumps(each, indent=2) for each in TWO),
        "\r".join(map(json.dumps, TWO)),
        json.dumps(TWO),
        json.dumps({"resources": TWO, "next_page_token": ""}, indent=2, sort_keys=True),
    ],
    ids=["lines", "indented", "cr", "array", "list"],
)
def test_every_layout_and_encoding_reads_the_same(tmp_path, text, encoding):
    (tmp_path / "file").write_text(text, encoding=encoding)
    with spool_input(str(tmp_path / "file")) as (file, _):
        assert list(read_lines(file, 86_400_000, None)) == wanted("ä", "b")


async def test_a_large_import_makes_no_call_for_each_line(api, tmp_path, monkeypatch):
    monkeypatch.delattr("garbagetruck.client.calls.services.Resources.get")
    for count, expected in ((200, (200, 0)), (210, (10, 200))):
        (tmp_path / "file").write_text(json.dumps([line(f"old/{number}") for number in range(count)]))
        report = await fields(api, f"resource import {tmp_path / 'file'}")
        assert (report["imported"], report["already_there"]) == expected


def test_resume_line_is_first_unfinished_batch(monkeypatch):
    async def second_hangs_and_third_fails(_truck, batch, *_):
        if batch[0].line == 2:
            await asyncio.Event().wait()
        if batch[0].line == 3:
            raise Unavailable("gone")

    monkeypatch.setattr(importer, "BATCH_LINES_MAX", 1)
    monkeypatch.setattr(importer, "import_batch", second_hangs_and_third_fails)
    ran = CliRunner().invoke(
        app, ["resource", "import", "-", "-o", "json", "--skip-bad"], json.dumps(list(map(line, "abcd")))
    )
    assert (ran.exit_code, json.loads(ran.stdout)["next_line"]) == (3, 2)


def listed(name, **more):
    return line(name, state="live", generation=1, **more)


async def test_refused_hold_does_not_drop_other_holds():
    holds = [{"id": each, "reason": "why"} for each in ("holder-refused", "x" * 500, "legal")]
    async with stand() as api, connect(f"127.0.0.1:{api.port}", timeout=60) as truck:
        await import_batch(truck, read(listed("a", holds=holds)), "importer", report := ImportReport())
        assert [each.id for each in (await truck.resources.get("a")).holds] == ["imported-holder-refused", "legal"]
    assert report.refused == 1


def test_finished_step_is_not_imported():
    steps = [{"handler": "file", "parameters": {"path": each}, "done": each == "a"} for each in "ab"]
    assert read(listed("a", steps=steps))[0].cleanups == (Cleanup("file", path="b"),)


@pytest.mark.parametrize("more", [{"labels": {"a": "\udcff"}}, {"cleanup": "file:path=\udcff"}, {"grace_ms": 2**70}])
def test_unsendable_value_fails_only_its_line(more):
    assert list(map(type, read(listed("a", **more), line("😀")))) == [BadLine, ImportLine]


@pytest.mark.parametrize("lines_per_page", [1, 100], ids=["listed", "looked up"])
async def test_i1_line_is_skipped_only_for_own_trial_lease(api, tmp_path, monkeypatch, lines_per_page):
    monkeypatch.setattr(importer, "LINES_PER_PAGE", lines_per_page)
    before = {"others": "--holder reader --ttl 8d", "short": "--holder me --ttl 10s", "trial": "--holder me --ttl 7d"}
    for name, flags in before.items():
        await output_of(api, f"lease acquire {name} {flags} --cleanup file:path={name}")
    (tmp_path / "lines").write_text(json.dumps(list(map(line, before))))
    for imported in (2, 0):
        report = await fields(api, f"resource import {tmp_path}/lines --ttl 7d --holder me")
        assert (report["imported"], report["already_there"]) == (imported, 3 - imported)
    own = (await fields(api, "lease list --holder me"))["leases"]
    assert sorted(each["resource"] for each in own if each["ttl_ms"] > 10_000) == list(before)


async def test_i21_listed_resource_stays_as_long_as_its_timer_promised(api, tmp_path):
    await output_of(api, "lease acquire report --ttl 20d --holder ann --cleanup file:path=report")
    (tmp_path / "listed").write_text(json.dumps(await fields(api, "resource list")))
    await output_of(api, f"resource import {tmp_path}/listed --holder me")
    (trial,) = (await fields(api, "lease list --holder me"))["leases"]
    assert round(trial["ttl_ms"] / 86_400_000) == 20


async def test_i21_row_that_is_commented_out_is_not_imported(api, tmp_path):
    (tmp_path / "rows").write_text("id,path\n7,old.jpg\n#8,needed.jpg\n")
    importing = f"resource import {tmp_path}/rows --cleanup file:path={{path}}"
    refused = await asyncio.to_thread(CliRunner().invoke, app, importing.split())
    assert refused.exit_code == 1
    assert "'#8' in line 3, which looks like a comment, so nothing was sent" in refused.stderr
    assert (await fields(api, f"{importing} --format csv"))["imported"] == 2


async def test_dot_slash_names_get_one_warning(api, tmp_path):
    (tmp_path / "lines").write_text(
        json.dumps(
            [line(name, cleanup=f"file:path={at}") for at, name in enumerate(("./a.jpg", "up/./b.jpg", "c./d", ".e/f"))]
        )
    )
    said = await output_of(api, f"resource import {tmp_path}/lines")
    assert said.count("Warning") == 1
    assert "2 names with './', such as './a.jpg'. A lease on 'a.jpg' does not protect" in said


# -- input that is wrong as a whole -------------------------------------------------------------------------------


@pytest.mark.parametrize("flags", [[], ["--skip-bad"]])
@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"resource,cleanup\n" + b"a,file:path=a\n" * 2_000, "looks like CSV"),
        ('Uploads\r\n"resource";"cleanup"\r\n'.encode("utf-8-sig"), "looks like CSV"),
        *((json.dumps(TWO).encode(each), "as UTF-16 has") for each in ("utf-16", "utf-16-le", "utf-16-be")),
        (json.dumps(TWO[0]).encode("utf-16-le"), "as UTF-16 has"),
        (b"a.jpg\nb.jpg\n", "is not a list of JSON objects"),
        (b'["a.jpg", "b.jpg"]', "is not a list of JSON objects"),
        (b'{"name": "a"}\n' * 2_000, 'no object with the key "resource"'),
        (b"RESOURCE  STATE\n", "use `resource list -o json`"),
        (b"PK\x03\x04\x14\x00", "spreadsheet"),
        (b"\x1f\x8b\x08\x00", "cut off"),
        (b"[" * 500_000, "nested more than"),
        (b'[\n{"resource": "a"}\n{"resource": "b"}]', "not JSON in line 3 (Expecting ',' or ']')"),
        (b'[\n{"resource": "a"},\n]', "not JSON in line 3"),
        (b'{"resources": [{"resource": "a"}', "not JSON in line 1"),
        (b'{\n"resource": "a",\n"resource": "b"}', "'resource' is given twice"),
        (b'[{"resource": "caf\xe9"}]', "save it as UTF-8"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_other_format_gets_one_message(content, cause, flags):
    ran = CliRunner().invoke(app, ["resource", "import", "-", *flags], content)
    assert (ran.exit_code, ran.stdout) == (1, "")
    (message,) = ran.stderr.splitlines()
    assert cause in message
    assert "nothing was sent" in message


@pytest.mark.parametrize("depth", [20_000, 50_000, 70_000, 100_000])
def test_deep_document_gets_one_message(depth):
    """Python reads deeper JSON than it writes. Both limits depend on its version and on the size of the stack."""
    ran = CliRunner().invoke(app, ["resource", "import", "-"], b"[" * depth + b"]" * depth)
    assert (ran.exit_code, ran.stdout) == (1, "")
    (message,) = ran.stderr.splitlines()
    assert "nothing was sent" in message


def test_other_format_gives_scripts_a_report():
    ran = CliRunner().invoke(app, ["resource", "import", "-", "-o", "json"], "a,b\n")
    assert [each["reason"] for each in json.loads(ran.stdout)["refusals"]] == ["BAD_LINE"]


def endless(monkeypatch, start, unit):
    size = pieces.PIECE_BYTES
    parts = chain([start.ljust(size)], repeat((unit * (size // len(unit))).ljust(size)))
    monkeypatch.setattr("sys.stdin", SimpleNamespace(buffer=SimpleNamespace(read=lambda _: next(parts))))


@pytest.mark.parametrize(
    ("start", "unit", "problem"),
    [
        (b"y", b"y\n", "not a list of JSON objects"),
        (b"\n", b"\n", "not a list of JSON objects"),
        (b"[", b"{},", 'no object with the key "resource"'),
        (b"[[", b"{},", "an entry of more than 1 MiB"),
        (b"[", b" ", "an entry of more than 1 MiB"),
        (b'[{"resource": "', b"a", "an entry of more than 1 MiB"),
        (b'{"resource": "', b"a", "a line of more than 64 MiB"),
    ],
)
def test_endless_input_is_refused(monkeypatch, start, unit, problem):
    endless(monkeypatch, start, unit)
    with pytest.raises(TextError, match=problem), spool_input("-"):
        pass


def test_endless_zeros_are_refused():
    with pytest.raises(TextError, match="NUL bytes"), spool_input("/dev/zero"):
        pass


def test_endless_lines_are_cut(monkeypatch):
    endless(monkeypatch, b"{}\n", b'{"resource": "a"}\n')
    with spool_input("-") as found:
        assert found.is_cut


def test_document_is_read_across_pieces(tmp_path, monkeypatch):
    monkeypatch.setattr(pieces, "PIECE_BYTES", 101)
    monkeypatch.setattr(documents, "LINE_BYTES_MAX", 200)
    names = [f"😀ä{number}" for number in range(300)]
    listing = {"resources": list(map(line, names)), "next_page_token": ""}
    (tmp_path / "file").write_text(json.dumps(listing, indent=1, ensure_ascii=False))
    with spool_input(str(tmp_path / "file")) as (file, _):
        assert list(read_lines(file, 86_400_000, None)) == wanted(*names)


# -- the node's check ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("more", "reason"),
    [
        ({"cleanup": "ftp:path=b"}, "UNKNOWN_HANDLER"),
        ({"cleanup": "file:name=b"}, "INVALID_ARGUMENT"),
        ({"ttl": "3000d"}, "INVALID_ARGUMENT"),
        ({"grace": "3000d"}, "INVALID_ARGUMENT"),
        ({"labels": {"k": "v" * 300}}, "INVALID_ARGUMENT"),
        ({"resource": "a\nb"}, "INVALID_ARGUMENT"),
    ],
)
async def test_line_failing_precheck_stops_import(api, tmp_path, monkeypatch, more, reason):
    monkeypatch.setattr(importer, "BATCH_LINES_MAX", 1)
    (tmp_path / "lines").write_text(json.dumps([line("a"), line("b", **more)]))
    with api.untouched():
        report = json.loads((await output_of(api, f"resource import {tmp_path}/lines -o json", 1)).splitlines()[0])
    assert [(each["line"], each["reason"]) for each in report["refusals"]] == [(2, reason)]
    report = json.loads(
        (await output_of(api, f"resource import {tmp_path}/lines -o json --skip-bad", 1)).splitlines()[0]
    )
    assert (report["imported"], report["refused"]) == (1, 1)


async def test_ttl_error_shows_duration(api, tmp_path):
    (tmp_path / "lines").write_text(json.dumps(line("a")))
    assert "(a): ttl: is 900d; it must be from" in await output_of(
        api, f"resource import {tmp_path}/lines --ttl 900d", 1
    )


async def test_lines_with_one_cause_get_one_message(api, tmp_path):
    (tmp_path / "lines").write_text(json.dumps([line(f"r{at}", cleanup="ftp:path=a") for at in range(1_200)]))
    said = await output_of(api, f"resource import {tmp_path}/lines", 1)
    assert "line 1 (r0) and 1,199 more: " in said
    assert len(said.splitlines()) < 6


def test_only_the_first_causes_are_shown():
    ran = CliRunner().invoke(app, ["resource", "import", "-"], json.dumps([line("a", ttl=at) for at in range(50)]))
    assert ran.stderr.splitlines()[commands.CAUSES_SHOWN_MAX :][0] == "and 40 more"

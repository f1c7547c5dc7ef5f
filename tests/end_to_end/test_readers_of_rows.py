"""What programs meet in a place whose files rows hold, with a real node and SQLite (I19)."""

import json
import os
import secrets
import subprocess
import sys
from contextlib import contextmanager

import pytest
import tomlkit

import garbagetruck
from garbagetruck.client.records.overview import CleanupSettings
from tests import programs
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import LocalCluster
from tests.cluster_fixtures.releases import NEWEST, ROOT, code_of
from tests.support.references import Site
from tests.support.waiting import until

# Each program opens one block, and calls a method for each line of its input. It answers with a line each time.
PYTHON = """
import json, sys, garbagetruck
say = lambda value: print(json.dumps(value), flush=True)
try:
    with getattr(garbagetruck, sys.argv[1])(sys.argv[2], ttl=2) as thing:
        say({"path": str(thing), "leased": thing.lease is not None})
        for line in sys.stdin:
            method, *arguments = json.loads(line)
            say(getattr(thing, method)(*arguments))
    say("ended")
except garbagetruck.GarbageTruckError as error:
    say({"error": error.reason or type(error).__name__, "message": error.message})
"""
NODE = """
const [, client, call, named] = process.argv;
const camel = (name) => name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
const say = (value) => console.log(JSON.stringify(value ?? null));
require(client)[camel(call)](named, { ttlMs: 2000 }, async (thing) => {
  say({ path: String(thing), leased: thing.lease !== null });
  for await (const line of require("node:readline").createInterface({ input: process.stdin })) {
    const [method, ...given] = JSON.parse(line);
    say(await thing[camel(method)](...given));
  }
}).then(() => say("ended"), (error) => say({ error: error.reason || error.kind, message: error.message }));
"""


class ServedSite(Site):
    """An application whose place has an undo window of a second, and its `cluster` and `truck`."""

    def add_photo(self):
        """Return a file that a survey has seen named."""
        path = self.upload(f"100% #{secrets.token_hex(8)} (ü).jpg")
        self.until_named(path)
        return path

    def until_named(self, path):
        until(lambda: self.truck.resources.explain(str(path)).rows[0].standing == "named")

    def assert_outlasts_its_row(self, path):
        """Delete the row, and wait until the file of a row that was deleted later has gone."""
        later = self.add_photo()
        self.drop(path)
        self.drop(later)
        until(lambda: not later.exists())
        assert path.exists()

    def is_tracked(self, path):
        try:
            return self.truck.resources.get(str(path)).state != "cleaned"
        except garbagetruck.ResourceNotFound:
            return False


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("readers")
    site = ServedSite(folder)
    tables = site.handlers(undo_window="1s")
    handlers = folder / "handlers.toml"
    handlers.write_text(
        tomlkit.dumps({"handlers": {"uploads": tables["file"] | {"directories": True}, "app": tables["app"]}})
    )
    with (
        LocalCluster(folder / "cluster", nodes=1, handlers=handlers, storage=folder / "kept") as site.cluster,
        garbagetruck.connect_sync(site.cluster.endpoints, timeout=30) as site.truck,
    ):
        site.truck.namespaces.set(cleanup=CleanupSettings(grace_ms_min=0, silence_wait_ms=0))
        until(lambda: any(each.survey for each in site.truck.status().places))
        yield site


@pytest.fixture(scope="module")
def released_code(tmp_path_factory):
    return code_of(NEWEST, tmp_path_factory.mktemp(NEWEST))


class Block:
    def __init__(self, process):
        self.process = process
        self.entry = self._read()

    def _read(self):
        return json.loads(self.process.stdout.readline())

    def call(self, *words):
        print(json.dumps(words), file=self.process.stdin, flush=True)
        return self._read()

    def end(self):
        self.process.stdin.close()
        return self._read()


LONG = pytest.mark.long


IN_BOTH_RELEASED_CLIENTS = pytest.mark.parametrize("block", ["released python", "released node"], indirect=True)
IN_NODE_JS = pytest.mark.parametrize("block", ["node"], indirect=True)


@pytest.fixture
def block(request, site):
    client = getattr(request, "param", "python")
    code = request.getfixturevalue("released_code") if client.startswith("released") else ROOT
    environ = os.environ | {"GARBAGETRUCK_ENDPOINTS": site.cluster.endpoints, "GARBAGETRUCK_TIMEOUT": "30s"}
    if client.endswith("node"):
        command = [programs.program("node"), "-e", NODE, str(code / "client/node")]
        environ["NODE_PATH"] = str(programs.node_modules("node"))
    else:
        command = [sys.executable, "-c", PYTHON]
        environ |= {"PYTHONSAFEPATH": "1", "PYTHONPATH": str(code)}

    @contextmanager
    def begin(call, named):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen([*command, call, str(named)], env=environ, text=True, **pipes) as process:
            try:
                yield Block(process)
            finally:
                process.kill()

    return begin


@LONG
@IN_BOTH_RELEASED_CLIENTS
def test_i19_reader_and_its_ticket_outlast_the_row(site, block):
    path = site.add_photo()
    with block("use", path) as reader:
        assert reader.entry["leased"]
        site.assert_outlasts_its_row(path)
        ticket = reader.call("hand_over", "1h")
        assert reader.end() == "ended"
    with block("use", ticket) as receiver:
        assert path.exists()
        assert receiver.call("end_ticket") is None
        assert receiver.end() == "ended"
    until(lambda: not path.exists())
    for named in (path, ticket):
        with block("use", named) as late:
            assert late.entry["error"] == "GONE"


def test_i19_keep_as_copies_out_of_a_place_and_an_old_ticket_still_works(site, block):
    with block("temp_file", site.media) as writer:
        path = site.media / writer.entry["path"]
        site.save(path)
        writer.call("keep_as", f"{site.root}/{secrets.token_hex(4)}")
        assert path.exists()
        ticket = writer.call("hand_over", "1h")
        assert writer.end() == "ended"
    for _ in range(2):
        with block("use", ticket) as receiver:
            assert receiver.entry == {"path": str(path), "leased": True}
            assert receiver.call("end_ticket") is None
            assert receiver.end() == "ended"
        until(lambda: not site.is_tracked(path))
    assert path.exists()


def test_i19_place_has_no_temporary_or_leased_folder(site, block):
    with block("temp_dir", site.media) as refused:
        assert "use `temp_file` there" in refused.entry["message"]
    folder = site.media / secrets.token_hex(4)
    folder.mkdir()
    with block("use", folder) as reader:
        assert "call `use` on each of its files" in reader.entry["message"]
    with pytest.raises(garbagetruck.InvalidArgument, match="no folder in or around"):
        site.truck.acquire("folder", ttl=10, cleanup=garbagetruck.Cleanup("uploads", path=str(site.media)))


@LONG
@IN_NODE_JS
def test_i14_keeps_win_over_a_dropped_row(site, block):
    path = site.add_photo()
    with block("use", path) as reader:
        assert reader.call("keep") is None
        assert reader.end() == "ended"
    site.assert_outlasts_its_row(path)
    destination = site.media / secrets.token_hex(4)
    with block("temp_file", site.media) as writer:
        assert writer.call("keep_as", str(destination)) is None
        assert writer.end() == "ended"
    site.save(destination)
    site.until_named(destination)
    site.assert_outlasts_its_row(destination)


@LONG
def test_i19_hold_wins_over_a_dropped_row(site):
    path = site.add_photo()
    line = Line(site.cluster)
    line("resource hold --reason lawsuit --hold-id case-7", str(path))
    site.assert_outlasts_its_row(path)
    line("resource unhold --yes", str(path), "case-7")
    until(lambda: not path.exists())


@LONG
def test_i20_erasure_refuses_new_readers_and_waits_for_open_ones(site, block):
    path = site.add_photo()
    with block("use", path) as reader:
        ticket = reader.call("hand_over", "1h")
        site.drop(path)
        with pytest.raises(garbagetruck.NotErased):
            site.truck.erase(path, reason="a test", timeout=10)
        for named, reason in ((path, "GONE"), (ticket, "RESOURCE_BEING_CLEANED")):
            with block("use", named) as late:
                assert (late.entry["error"], "is being erased" in late.entry["message"]) == (reason, True)
        site.assert_outlasts_its_row(path)
        assert "is being erased" in reader.call("hand_over", "1h")["message"]
    site.truck.erase(path, reason="a test", timeout=60)
    assert not path.exists()


@LONG
def test_history_says_what_the_row_did(site):
    def until_in_history(cause):
        def find():
            rows = Line(site.cluster).json(f"cleanup history --target {upload.path}")["cleanups"]
            return next((each for each in rows if each["cause"] == cause), None)

        until(find)
        return find()

    with site.truck.temp_file(site.media) as upload:
        site.save(upload.path)
    said = until_in_history("referenced")
    assert (said["outcome"], said["reason"]) == ("kept", "a row refers to the file in photos.key")
    site.drop(upload.path)
    assert (until_in_history("dropped")["outcome"], upload.path.exists()) == ("deleted", False)

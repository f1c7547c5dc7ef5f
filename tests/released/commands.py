"""Run every command that prints JSON, and write the record of what the release printed.

A record is written once, by the release's own code, and never again. Add the release to `RELEASES`, with the cases of
its new commands and flags. Unpack a `git archive` of it, copy this file and the release's folder into it, and run
`PYTHONPATH=$PWD python -m tests.released.commands COMMIT` there. A case that is added later gets its line in the same
way; the other lines must come out as they were.

Commands call a server whose answers are made from the release's descriptors, so later fields do not change them.
It must not know more of the product than the command line.
"""

import json
import math
import os
import shlex
import subprocess
import sys
import tarfile
import tempfile
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, chdir, contextmanager
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from unittest import mock

import grpc
import typer
from google.protobuf import descriptor_pb2, message_factory
from google.rpc.error_details_pb2 import ErrorInfo
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cluster.api.parsing import is_repeated

RELEASED = Path(__file__).parent
WALL_MS = 1_700_000_000_000
MUTANT = "tokens-repeat-themselves"
"""Any mutant that is caught quickly."""


@dataclass(frozen=True)
class Case:
    line: str
    variant: str = "full"
    """How the server fills its answers; see `Answers`. Any other word is a name for "full" with `given`."""
    given: dict = field(default_factory=dict)
    """By `Message.field`: a value, or a function of the request. By a method's name: the status that refuses it."""
    masked: tuple = ()
    """Keys whose values depend on the clock, on chance or on the file system. Only their types count."""
    types_only: bool = False
    long: bool = False
    """It also runs in a process of its own."""

    @property
    def name(self):
        return f"{self.line} ({self.variant})"


# -- The server --------------------------------------------------------------------------------------------------------


@cache
def _messages(release):
    api = descriptor_pb2.FileDescriptorSet.FromString((RELEASED / release / "api.binpb").read_bytes())
    return message_factory.GetMessages(api.file)


class Answers(grpc.GenericRpcHandler):
    """Answers every method, and a stream with one message.

    full: each field has a value of its own, and each list two items. A map has one, because maps have no order.
    empty: each message is present, each list of messages has one, and all else has its default.
    bare: nothing is set.
    """

    def __init__(self, release, case, address):
        self.messages, self.variant = _messages(release), case.variant
        # Clients dial `api`, so it is this server.
        own = {} if case.variant == "empty" else {"Member.api": address, "NodeStatus.api": address}
        self.given = own | case.given

    def service(self, details):
        service, name = details.method[1:].split("/")
        method = self.messages["garbagetruck.v1.Lease"].DESCRIPTOR.file.pool.FindMethodByName(f"{service}.{name}")

        def answer(request, context):
            if name in self.given:
                context.abort(self.given[name], "refused")
            asked = self.messages[method.input_type.full_name].FromString(request)
            fields = self.message(method.output_type, "", asked)
            return self.messages[method.output_type.full_name](**fields).SerializeToString()

        if method.server_streaming:
            return grpc.unary_stream_rpc_method_handler(lambda *call: iter([answer(*call)]))
        return grpc.unary_unary_rpc_method_handler(answer)

    def message(self, kind, path, request):
        fields = {}
        for each in kind.fields:
            if (key := f"{kind.name}.{each.name}") in self.given:
                fields[each.name] = self.given[key](request) if callable(self.given[key]) else self.given[key]
            elif self.variant != "bare" and each.name not in {"next_page_token", "errors", "error"}:
                fields[each.name] = self.field(each, f"{path}.{each.name}", request)
        return fields

    def field(self, kind, path, request):
        is_map = kind.message_type and kind.message_type.GetOptions().map_entry
        if self.variant == "empty" and (is_map or not kind.message_type):
            return None
        if is_map:
            return {"key": f"value-{_number(path)}"}
        if is_repeated(kind):
            return [self.value(kind, f"{path}[{at}]", request) for at in range(1 if self.variant == "empty" else 2)]
        return self.value(kind, path, request)

    def value(self, kind, path, request):
        number = _number(path)
        if kind.message_type:
            return self.message(kind.message_type, path, request)
        if kind.enum_type:
            return 1 + number % (len(kind.enum_type.values) - 1)
        if kind.type == kind.TYPE_BOOL:  # they alternate in second items, so that two cannot be swapped unseen
            flags = [each.name for each in kind.containing_type.fields if each.type == kind.TYPE_BOOL]
            return "[1]" not in path or flags.index(kind.name) % 2 == 1
        others = {
            kind.TYPE_STRING: f"{kind.name}-{number}",
            kind.TYPE_BYTES: number.to_bytes(4),
            kind.TYPE_DOUBLE: number / 1_000_000,
        }
        return others.get(kind.type, WALL_MS + number * 1_001 if kind.name.endswith("wall_ms") else number)


def _number(path):
    return 100_000 + zlib.crc32(path.encode()) % 900_000


@contextmanager
def _serving(release, case):
    with ThreadPoolExecutor(4) as threads:
        server = grpc.server(threads)
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.add_generic_rpc_handlers([Answers(release, case, address)])
        server.start()
        try:
            yield address
        finally:
            server.stop(None).wait()


def _refusal(reason):
    info = ErrorInfo(reason=reason, domain="garbagetruck").SerializeToString()
    details = [{"type_url": "type.googleapis.com/google.rpc.ErrorInfo", "value": info}]
    return {"code": grpc.StatusCode.FAILED_PRECONDITION.value[0], "message": "refused", "details": details}


def _errors(*reasons):
    return [{"index": at, "status": _refusal(reason)} for at, reason in enumerate(reasons) if reason]


UNKNOWN_NUMBER = 1_000
"""A value that no enum has. The number after a release's last one will not do, since the next release may use it."""


def _each_value(message, name):
    """An item for each value of an enum, and for one that a later version may add."""

    def items(request):
        kind = request.DESCRIPTOR.file.pool.FindMessageTypeByName(f"garbagetruck.v1.{message}")
        known = range(len(kind.fields_by_name[name].enum_type.values))
        return [{name: number} for number in (*known, UNKNOWN_NUMBER)]

    return items


def _tasks(request):
    """A worker that observes is first asked to, and then gets back the identity that it has found."""
    time.sleep(0.05)  # a real poll waits, too
    task = {"id": "clean", "kind": "TASK_KIND_CLEAN", "path": "old", "namespace": "n", "resource": "r", "attempt": 2}
    task |= {"timeout_ms": 60_000, "idempotency_key": "a" * 32, "fencing_token": 7, "generation": 7, "cluster_id": "c"}
    if Path("identity").exists():
        task["identity"] = Path("identity").read_text()
    elif not request.observes_nothing:
        task |= {"id": "observe", "kind": "TASK_KIND_OBSERVE"}
    return [] if request.held else [task]


def _keep_identity(request):
    if identity := request.answers[0].identity:
        Path("identity").write_text(identity)


# -- Files -------------------------------------------------------------------------------------------------------------

CONFIG = """
node = {id = "n1", data_dir = "FOLDER/restored"}
[cluster]
id = "tests"
members = [{id = "n1", api = "ADDRESS", http = "127.0.0.1:1", raft = "127.0.0.1:2", peer = "127.0.0.1:3"}]
"""
GRANTS = "".join(
    f'[{name}]\nrole = "client"\nproofs = ["sha256:{digit * 64}"]\nnamespaces = ["default"]\n'
    'cleanups = ["file:/srv/"]\n'
    for name, digit in (("one", "1"), ("two", "2"))
)
LINES = "".join(json.dumps({"resource": name, "cleanup": f"file:path={name}"}) + "\n" for name in "ab")
THINGS = ("a/tracked", "a/kept", "a/invalid", "b/used", "b/young", "b/unexplained")


def _unpack(name, without=()):
    with tarfile.open(RELEASED / "afb48807" / name) as packed:
        packed.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python has none
        packed.extractall(members=(each for each in packed if not each.name.endswith(without)))


@cache
def _snapshot():
    with tarfile.open(RELEASED / "afb48807/node.tgz") as packed:
        return packed.extractfile(next(each for each in packed if each.name.endswith(".snap"))).read()


def _write_things():
    for name in THINGS:
        Path("things", name).parent.mkdir(parents=True, exist_ok=True)
        Path("things", name).write_text(name)
        os.utime(Path("things", name), (time.time() if name == "b/young" else WALL_MS / 1_000,) * 2)


def _write_references():
    Path("used.txt").write_text("b/used\nb/missing\n")
    os.utime("used.txt", (time.time(),) * 2)


def _write_host():
    Path("host").mkdir()
    Path("host/old").touch()


def _write_trash(entries):
    """In the release's layout. `entries`: paths, each with the end of its name. One without a path has no note."""
    trash = Path("files/.garbagetruck-trash")
    trash.mkdir(mode=0o700, parents=True)
    Path("files/taken").touch()
    for number, (path, end) in enumerate(entries.items(), 1):
        key = str(number) * 32
        (trash / key[:2]).mkdir(mode=0o700)
        note = {"path": path, "namespace": "n", "resource": f"r{number}", "token": number, "due_ms": 5}
        note |= {"trashed_ms": WALL_MS + number * 1_000, "until_ms": 2 * WALL_MS, "fingerprint": "", "parents": []}
        if path:
            (trash / key[:2] / key).symlink_to(f"note/{json.dumps(note)}")
        thing = trash / key[:2] / f"{key}.{end}"
        if path.endswith("folder"):
            thing.mkdir()
            thing /= "inner"
        thing.write_text("content")


def _inputs(address):
    """How to make each input, by the word that names it in a line."""
    texts = {
        "n1.toml": CONFIG.replace("FOLDER", str(Path.cwd())).replace("ADDRESS", address),
        "grants.toml": GRANTS,
        "good.jsonl": LINES,
        "bad.jsonl": LINES + "{}\n",
        "junk": "\0junk",
    }
    return {name: partial(Path(name).write_text, text) for name, text in texts.items()} | {
        "whole.snap": lambda: Path("whole.snap").write_bytes(_snapshot()),
        "cut.snap": lambda: Path("cut.snap").write_bytes(_snapshot()[:-100]),
        "./copies": partial(_unpack, "copies.tgz"),
        "./n1": partial(_unpack, "node.tgz"),
        "n1": partial(_unpack, "node.tgz", without=".seg"),  # the journal is large
        "things": _write_things,
        "used.txt": _write_references,
        "host": _write_host,
        "files": partial(_write_trash, {"file": 5, "folder": 5, "purged-folder": "purging", "taken": 5}),
        "./files": partial(_write_trash, {"": 5}),
    }


# -- Running a case ----------------------------------------------------------------------------------------------------


def run(release, case):
    """Return the exit code and the JSON documents. Changes the folder and the environment meanwhile."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory())).resolve()
        address = stack.enter_context(_serving(release, case))
        stack.enter_context(chdir(folder))
        environment = {name: value for name, value in os.environ.items() if not name.startswith("GARBAGETRUCK_")}
        if not case.types_only:  # bench and chaos start clusters of their own
            environment |= {"GARBAGETRUCK_ENDPOINTS": address, "GARBAGETRUCK_TIMEOUT": "30s"}
        line = case.line.replace("MUTANT", MUTANT)
        if "DSN" in line:
            from tests.released.records import database

            section = stack.enter_context(database())
            environment["PGPASSWORD"] = Path(section["password_file"]).read_text()
            line = line.replace("DSN", shlex.quote(section["dsn"]))
        stack.enter_context(mock.patch.dict(os.environ, environment, clear=True))
        words = shlex.split(line)
        if "things" in words:  # nobody can set a file's time of change, so the scan runs a week later
            stack.enter_context(mock.patch("time.time", lambda now=time.time: now() + 7 * 86_400))
        for word, make in _inputs(address).items():
            if word in words:
                make()
        code, printed = (_in_new_process if case.long else _in_this_process)(["-o", "json", *words])
    printed = printed.replace(str(folder), "FOLDER").replace(address, "ADDRESS")
    documents = [_mask(json.loads(each), case.masked) for each in printed.splitlines()]
    return {"exit": code, "json": [dict(_types(each)) for each in documents] if case.types_only else documents}


def _in_this_process(words):
    ran = CliRunner().invoke(app, words, catch_exceptions=False)
    print(ran.stderr, end="", file=sys.stderr)
    return ran.exit_code, ran.stdout


def _in_new_process(words):
    """A worker runs until a signal, so it is ended after its first line."""
    command = [sys.executable, "-c", "from garbagetruck.cli.app import app; app()", *words]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as process:
        try:
            printed = process.stdout.readline()
            if "worker" in words:
                process.terminate()
                process.stdout.read()
            else:
                printed += process.stdout.read()
            return process.wait(), printed
        finally:
            process.terminate()


def _masked(key, value):
    """What remains of a lease falls while the command runs, but not by a minute."""
    minutes = f", {math.ceil(value / 60_000)} minutes" if key == "remaining_ms" else ""
    return f"<{type(value).__name__}{minutes}>"


def _mask(value, keys):
    if isinstance(value, dict):
        return {key: _masked(key, each) if key in keys else _mask(each, keys) for key, each in value.items()}
    return [_mask(each, keys) for each in value] if isinstance(value, list) else value


def _types(value, path=""):
    """Each path with its type. The items of a list share a path."""
    yield path, "number" if type(value) in {int, float} else type(value).__name__
    if isinstance(value, dict):
        for key, each in value.items():
            yield from _types(each, f"{path}.{key}")
    elif isinstance(value, list):
        for each in value:
            yield from _types(each, f"{path}[]")


# -- The cases ---------------------------------------------------------------------------------------------------------


def _variants(line, given=None, variants=("full", "empty", "bare"), **more):
    return [Case(line, each, given or {}, **more) for each in variants]


def _imported(request):
    cleanup = {"handler": "file", "parameters": {"path": request.resource}}
    return {"name": request.resource, "cleanup": cleanup, "leases": [{"holder": "h", "ttl_ms": 86_400_000}]}


def _standings(request):
    names = (each.parameters["path"].partition("/")[2].upper() for each in request.items)
    return [f"STANDING_{name if name in {'TRACKED', 'KEPT', 'INVALID'} else 'UNTRACKED'}" for name in names]


FILLED = ("full", "empty")
CLOCK = ("remaining_ms",)
BY_CHANCE = ("doubts", "outcomes", "refusals", "late_ms_p99", "recovery_ms_max")
DENIED = grpc.StatusCode.PERMISSION_DENIED
ACTIVE = {"Lease.state": "LEASE_STATE_ACTIVE", "Lease.remaining_ms": 600_000}
ONE_STEP = {f"{kind}.{name}": [] for kind in ("Resource", "Cleanup") for name in ("steps", "step_outcomes")}
HALF_DONE = {f"{kind}.step_outcomes": ["CLEANUP_OUTCOME_DELETED"] for kind in ("Resource", "Cleanup")}
HALF_DONE |= {"CleanupStep.trash_until_wall_ms": 0}
RELEASED_ALL = {"BatchReleaseResponse.remaining": 0}
TWO_RENEWED = {"BatchRenewResponse.remaining_ms": [120_000, 180_000]}
HELD = {"Hold.id": "audit"}
HEALTHY = {"ClusterStatus.healthy": True, "CleanupStatus.paused": False, "FleetBrakeStatus.engaged": False}
ADVICE = {"CleanupNotice.look": "garbagetruck cleanup list", "CleanupNotice.description": "see `cleanup list`"}
MEMBERS = "--api 127.0.0.1:1 --http 127.0.0.1:2 --raft 127.0.0.1:3 --peer 127.0.0.1:4"
IMPORT = "resource import good.jsonl --holder h"
SCAN = "scan --folder things --cleanup file:path={path}"
TARGETS = {
    "InspectTargetsResponse.targets": lambda request: [
        f"file:{Path.cwd()}/things/{each.parameters['path']}" for each in request.items
    ],
    "InspectTargetsResponse.standings": _standings,
    "InspectTargetsResponse.problems": lambda request: ["is refused"] * len(request.items),
}
TASK = {"PollResponse.tasks": _tasks, "BeginResponse.remaining_ms": [60_000], "AnswerResponse.header": _keep_identity}
RESTORE = "snapshot restore --config n1.toml --yes --from"

READS = """
access check grants.toml
access who
cleanup get r
cleanup history
cleanup list
cleanup list --state done
cleanup preview
cleanup retry --all --dry-run
handler list
leader get
member list
namespace get n
namespace limits
namespace list
resource explain r
resource get r
resource list
session get s
session list
snapshot list
"""
CHANGES = f"""
cleanup discard --all --reason why --yes
cleanup finish r --done --reason why --yes
cleanup fleet-brake --share 0.4
cleanup retry r --retarget --yes
cleanup retry --retarget --yes
leader transfer
member add n4 {MEMBERS} --no-wait
member remove n4 --no-wait
namespace set n --leases-max 5
resource hold r --reason why
session close s --yes
snapshot create
"""
ONCE = """
access check grants.toml --offline
cleanup close-breaker file --yes
cleanup discard r --yes
cleanup discard --all --dry-run --limit 1
cleanup finish r --abandoned --reason why --yes
cleanup now r --reason why --yes
cleanup now --all --dry-run
cleanup now --all --reason why --yes --limit 1
cleanup pause
cleanup pause -A
cleanup resume
cleanup resume -A --yes
cleanup retry r
member remove n4
namespace delete n --yes
namespace limits --namespaces-max 5 --keeps-mib-max 0 --yes
namespace set
resource forget r --reason why --yes
resource import bad.jsonl --holder h
resource import junk --holder h
resource stories --keep 30d --yes
resource unhold r audit --yes
session list -A --limit 2
snapshot verify --data-dir n1
snapshot list --data-dir n1
snapshot list --from ./copies
snapshot verify --from ./copies
trash list --root files
trash purge --root files --all --dry-run
trash purge --root files file missing folder/inner --yes
trash restore --root files --all
trash restore --root files file --dry-run
trash restore --root files missing
"""
CASES_OF_0_3 = [
    *(case for line in READS.strip().splitlines() for case in _variants(line)),
    *(case for line in CHANGES.strip().splitlines() for case in _variants(line, variants=FILLED)),
    *map(Case, ONCE.strip().splitlines()),
    # Leases and sessions
    *_variants("lease acquire r --ttl 1m --holder h", ACTIVE, FILLED, masked=CLOCK),
    Case("lease acquire r --ttl 1m --holder h", "kept", ACTIVE | {"Lease.contains_kept": False}, CLOCK),
    *(Case(line, given=ACTIVE, masked=CLOCK) for line in ("lease get l", "lease list")),
    *(Case(line, variant) for line in ("lease get l", "lease list") for variant in ("empty", "bare")),
    Case("lease get l", "ended", {"Lease.state": "LEASE_STATE_EXPIRED", "Lease.remaining_ms": 0}),
    Case("lease list", "states", {"ListLeasesResponse.leases": _each_value("Lease", "state")}),
    Case("lease list --limit 2", "more", ACTIVE | {"ListLeasesResponse.next_page_token": "next"}, CLOCK),
    Case("lease renew a b", given=TWO_RENEWED, masked=CLOCK),
    Case("lease renew a b", "refused", TWO_RENEWED | {"BatchRenewResponse.errors": _errors("LEASE_ENDED")}, CLOCK),
    Case("lease renew --holder h", given=TWO_RENEWED, masked=CLOCK),
    Case("lease release a b", given=RELEASED_ALL),
    Case("lease release a b", "refused", RELEASED_ALL | {"BatchReleaseResponse.errors": _errors("LEASE_NOT_FOUND")}),
    *_variants("lease release --holder h", RELEASED_ALL, FILLED),
    Case("lease exec r --ttl 1m --holder h -- echo [1]", given=ACTIVE, long=True),
    Case("session list", "states", {"ListSessionsResponse.sessions": _each_value("Session", "state")}),
    # Resources and cleanups
    *(
        Case(line, name, given)
        for line in ("resource get r", "resource explain r", "cleanup get r")
        for name, given in (("one step", ONE_STEP), ("half done", HALF_DONE))
    ),
    Case("resource list", "states", {"ListResourcesResponse.resources": _each_value("Resource", "state")}),
    Case("resource unhold --hold audit --yes", given=HELD),
    Case(IMPORT, given=ACTIVE),
    Case(IMPORT, "plain", ACTIVE | {"Lease.contains_kept": False, "Lease.similar_resource": ""}),
    Case(IMPORT, "repeated", {"GetResourceResponse.resource": _imported}),
    Case(IMPORT, "invalid", {"CheckAcquiresResponse.errors": _errors("", "UNKNOWN_HANDLER")}),
    Case(IMPORT, "refused", {"BatchAcquireResponse.results": [{"error": _refusal("TARGET_IN_USE")}] * 2}),
    Case(IMPORT, "denied", {"BatchAcquire": DENIED}),
    Case("cleanup list", "outcomes", {"ListCleanupsResponse.cleanups": _each_value("Cleanup", "outcome")}),
    Case("cleanup history", "outcomes", {"ListHistoryResponse.rows": _each_value("HistoryRow", "outcome")}),
    Case("cleanup history --limit 2", "more", {"ListHistoryResponse.next_page_token": "next"}),
    Case("cleanup preview --limit 2", "more", {"PreviewResponse.next_page_token": "next"}),
    Case(
        "cleanup retry --all --yes", "refused", {"BatchSettleResponse.errors": _errors("RESOURCE_CHANGED", "INTERNAL")}
    ),
    Case("cleanup retry --all --yes", "denied", {"BatchSettle": DENIED}),
    Case(SCAN, given=TARGETS),
    Case(f"{SCAN} --references used.txt", given=TARGETS, masked=("unmatched",)),
    # The cluster
    *_variants("status", {"CleanupNotice.description": "is held back"}),
    Case("status", "advice", HEALTHY | ADVICE),
    Case("status", "roles", {"ClusterStatus.nodes": _each_value("NodeStatus", "role")}),
    Case("leader get", "known", {"ClusterStatus.leader_id": "n1", "NodeStatus.id": "n1"}),
    Case("member list", "roles", {"ListMembersResponse.members": _each_value("Member", "role")}),
    Case(f"member add n4 {MEMBERS}", given={"Member.id": "n4", "Member.role": "MEMBER_ROLE_VOTER"}),
    Case("handler list", "restricted", {"WhoAmIResponse.mode": "enforce"}),
    Case("watch --limit 2"),
    Case("watch --limit 2", "empty", {"WatchResponse.events": [{"index": 1}, {"index": 2}]}),
    Case("watch --limit 46", "types", {"WatchResponse.events": _each_value("Event", "type")}),
    Case("access token", masked=("token", "proof")),
    Case("access token --save new.token", masked=("proof",)),
    # Snapshots and the trash
    *_variants("snapshot verify", {"VerifySnapshotResponse.done": True}, FILLED),
    Case("snapshot verify", "none", {"ListSnapshotsResponse.snapshots": []}),
    Case("snapshot list --limit 2", "more", {"ListSnapshotsResponse.next_page_token": "next"}),
    Case("snapshot verify whole.snap cut.snap junk", masked=("written_at",)),
    Case(
        "snapshot save saved.snap", given={"SaveSnapshotResponse.chunk": lambda _: _snapshot()}, masked=("written_at",)
    ),
    Case(f"{RESTORE} whole.snap", masked=("written_at",)),
    Case(f"{RESTORE} ./n1"),
    Case(f"{RESTORE} ./copies --old-cluster-is-dead"),
    Case(f"{RESTORE} ./copies --old-cluster-is-dead --at 30"),
    Case(f"{RESTORE} ./copies --old-cluster-is-dead --at 10"),
    Case("snapshot migrate --from DSN", masked=("location",), long=True),
    Case("trash list --root ./files", masked=("trashed_at",)),
    # Commands that start processes
    Case("worker previews -- true", given=TASK, long=True),
    Case("worker previews -- false", given=TASK, long=True),
    Case("worker scratch --root host --trash 7d", given=TASK, masked=("trash_until_at",), long=True),
    Case("chaos list", types_only=True),
    Case("chaos mutants --list", types_only=True),
    Case("chaos mutants MUTANT", types_only=True, long=True),
    Case("chaos simulate --world raft --seeds 1", types_only=True, long=True),
    Case("chaos run kill-follower --times 1 --clients 2 --seed 1", masked=BY_CHANCE, types_only=True, long=True),
    Case("bench --scenario acquire --operations 20", types_only=True, long=True),
]

TIMED = HELD | {"HoldResponse.hold_id": "audit", "HoldResponse.timed": True}
FOLDER = {
    "FindFolderResponse.place": lambda _: {"root": str(Path.cwd())},
    "FindFolderResponse.cleanup": {"handler": "file", "parameters": {"path": ""}},
    "FindFolderResponse.name_parameter": "path",
    "FindFolderResponse.cleaner_uid": 0,
}
HOST = "web-0123456789abcdef"
ON_HOST = ONE_STEP | {"Resource.cleanup": {"parameters": {"host": HOST}}, "Resource.target": "worker:scratch"}
UNUSED = ON_HOST | {"Resource.holds": [], "Resource.leases": [], "Resource.lease_count": 0}
NEW_IN_0_4 = [
    *_variants("handler accept file --yes"),
    *_variants("cleanup history --cause expired", {"ListHistoryResponse.with_causes": True}),
    Case("cleanup history", "causes", {"ListHistoryResponse.rows": _each_value("HistoryRow", "cause")}),
    *_variants("cleanup preview --label team=a", {"PreviewResponse.with_timers": True}),
    *_variants("resource hold r --for 7d --reason why", TIMED, FILLED),
    Case("resource get r", "endless hold", {"Hold.until_ms": 0, "Hold.until_wall_ms": 0}),
    Case(f"cleanup discard --host {HOST} --dry-run", given=UNUSED),
    Case(f"cleanup discard --host {HOST} --reason why --yes", given=UNUSED),
    Case(f"cleanup discard --host {HOST} --reason why --yes", "held", ON_HOST, ("message",)),
    Case("lease acquire r --ttl 1m --holder h --cleanup file:path=r --unkeep-all", given=ACTIVE, masked=CLOCK),
    Case("lease exec r --ttl 1m --cleanup file:path=r --unkeep-all -- echo [1]", given=ACTIVE, long=True),
    Case("status --safe-to-stop", given=HEALTHY | ADVICE),
    Case("status --safe-to-stop", "unsafe", HEALTHY | ADVICE | {"Quorum.safe_to_stop": False}),
    Case("run -- echo [1]", given=ACTIVE | FOLDER, long=True),
    Case("worker previews --kill-after 2s -- true", given=TASK, long=True),
    Case("worker s --root host --trash 7d --free-space-min 1MB", given=TASK, masked=("trash_until_at",), long=True),
]
NEW_IN_0_5 = [
    *_variants("cleanup resume --end-wait --yes"),
]
NEW_IN_0_6 = [
    *_variants("namespace set n --silence-wait 30m --scratch-grace 10s"),
    *_variants("resource list --state in_doubt"),
    Case("lease acquire r s --ttl 1m --holder h --existing", given=ACTIVE, masked=CLOCK),
]
IF_SILENT = "session close s --if-silent --yes"
LEVEL_12 = {"ResponseHeader.feature_level": 12, "ClusterStatus.feature_level": 12}
NEW_IN_0_7 = [
    *_variants(IF_SILENT, LEVEL_12, FILLED),
    Case(IF_SILENT, "old cluster", dict.fromkeys(LEVEL_12, 11)),
    *_variants("cleanup resume --end-wait -A --yes"),
    Case("run --fallback -- echo [1]", given=ACTIVE | FOLDER, long=True),
]
RELEASES = {
    "9c829873": CASES_OF_0_3,
    "23adda1e": CASES_OF_0_3 + NEW_IN_0_4,
    "f422cee9": CASES_OF_0_3 + NEW_IN_0_4 + NEW_IN_0_5,
    "5cb3d20d": CASES_OF_0_3 + NEW_IN_0_4 + NEW_IN_0_5 + NEW_IN_0_6,
    "bae022cc": CASES_OF_0_3 + NEW_IN_0_4 + NEW_IN_0_5 + NEW_IN_0_6 + NEW_IN_0_7,
}
"""The cases in each release's record."""


# -- The record --------------------------------------------------------------------------------------------------------


def _commands_with_output(command, path=()):
    for name in getattr(command, "commands", ()):
        yield from _commands_with_output(command.commands[name], (*path, name))
    if any("-o" in each.opts for each in command.params):
        yield " ".join(path)


def record_of(release):
    return RELEASED / release / "commands.jsonl"


def write(release):
    """The first line lists the commands that take `-o`. Each further line is a case."""
    lines = [sorted(_commands_with_output(typer.main.get_command(app)))]
    lines += [{"case": case.name, **run(release, case)} for case in RELEASES[release]]
    record_of(release).write_text("".join(json.dumps(each) + "\n" for each in lines))


if __name__ == "__main__":
    write(sys.argv[1])

"""Counts the work of the commonest operations, on simulated time, so that every machine gets the same figures.

    python -m tests.simulation.work            # print the figures
    python -m tests.simulation.work --record   # write them to work.json
    python -m tests.simulation.work life       # list the functions of one row, the costliest first

Three nodes at their defaults and the real client run in the simulator, without faults and with fixed delays. A row does
its operation `REPEATS` times within `WINDOW_S`. What the same time costs without it is subtracted. An entry spares the
log an idle tick, so one entry counts a little below 1.

Calls and bytecode instructions count in the product and its libraries, and not in Python's own modules. gRPC's
transport and the disk are simulated, so they do not count. Nor does the handler, so `file` has a row of its own.
"""

import asyncio
import gc
import io
import itertools
import json
import sys
import sysconfig
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache
from pathlib import Path
from unittest import mock

import garbagetruck
from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.addresses import member_settings
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.nodes import NodeEnvironment, SimulatedNode, is_running_leader
from garbagetruck.chaos.simulator.plan import THREE
from garbagetruck.chaos.simulator.programs.channels import Transport
from garbagetruck.chaos.simulator.programs.program import connect
from garbagetruck.chaos.simulator.programs.stores import BUCKET, ROOTS, SCHEME
from garbagetruck.chaos.simulator.raft.host import Cluster, Host
from garbagetruck.chaos.simulator.raft.node import CLUSTER_ID, DATA_DIR
from garbagetruck.chaos.simulator.raft.oracle import RaftOracle
from garbagetruck.chaos.simulator.raft.tcp import SimulatedTcp
from garbagetruck.chaos.simulator.settings import build_cluster_section
from garbagetruck.chaos.simulator.world import Process, ProcessClock, World
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered
from garbagetruck.cluster.config.checks import raft_settings
from garbagetruck.cluster.config.settings import NodeSection, NodeSettings
from garbagetruck.cluster.handlers.groups import GroupHandler
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult
from garbagetruck.cluster.handlers.observations import InspectingHandler, Observation, ObserveCall
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine.records import Bounds
from garbagetruck.cluster.node.compose import Tuning
from garbagetruck.cluster.node.logs import configure_logs
from garbagetruck.cluster.raft.pysyncobj import use_simulated_time
from garbagetruck.storage.memory import MemoryStorage, Vault
from tests.support import file_roots

RECORD = Path(__file__).with_name("work.json")
COUNTS_INSTRUCTIONS = sys.version_info[:2] == (3, 15)
"""Each version of Python has other instructions. Its calls are nearly the same: asyncio's turns differ."""
REPEATS, TOGETHER = 16, 64
WINDOW_S, APART_S = 6, 0.05
DELAY_MS = (0.2, 0.2)
HANDLER = "bucket"
RARE = ("Capture.", "note_digest")
"""Snapshots, and noted digests. The first of each is over after `WARM_UPS` windows."""
WARM_UPS = 4

PRODUCT = str(Path(garbagetruck.__file__).parent)


@cache
def is_counted(path):
    if path.startswith(PRODUCT):
        return not path.startswith(f"{PRODUCT}/chaos/")
    return path.startswith(sysconfig.get_path("purelib"))


class Work:
    """Counts while a block of `of` runs."""

    def __init__(self):
        self.log = Counter()
        self._tracers = {}
        self._functions = []

    @contextmanager
    def of(self, who):
        outer = sys.gettrace()
        sys.settrace(self._tracers.get(who) or self._tracers.setdefault(who, self._tracer(who)))
        try:
            yield
        finally:
            sys.settrace(outer)

    @property
    def counts(self):
        """By (who, what, function)."""
        counts = Counter({("log", what, ""): count for what, count in self.log.items()})
        for who, code, events in self._functions:
            name = f"{code.co_qualname} in {Path(code.co_filename).name}"
            counts[who, "calls", name] += events["call"]
            counts[who, "instructions", name] += events["opcode"]
        return counts

    def _tracer(self, who):
        known = {}

        def called(frame, event, _):
            code = frame.f_code
            is_generated = code.co_filename == "<string>"  # a method of a dataclass
            if not is_counted((frame.f_back.f_code if is_generated else code).co_filename):
                return None
            if id(code) not in known:
                known[id(code)] = self._counter(who, code)
            frame.f_trace = known[id(code)]  # Python reports instructions only to a frame that has its tracer already
            frame.f_trace_lines, frame.f_trace_opcodes = False, COUNTS_INSTRUCTIONS
            return known[id(code)](frame, event, None)

        return called

    def _counter(self, who, code):
        events = dict.fromkeys(("call", "opcode", "return", "exception"), 0)
        self._functions.append((who, code, events))

        def count(_frame, event, _argument):
            events[event] += 1
            return count

        return count


class Bucket(GroupHandler, InspectingHandler):
    """Finds every object, and deletes it at once."""

    scheme = SCHEME
    deleted = 0

    def canonical_target(self, parameters):
        return f"{SCHEME}:/{HANDLER}/{parameters['key']}"

    def list_temporary_roots(self):
        return ROOTS

    async def inspect_target(self, call):
        return Observation("an-etag", 1_000)

    async def clean(self, call):
        Bucket.deleted += 1
        return CleanupResult.done(removed_bytes=1_000)

    async def observe_all(self, calls, answer):
        for position, call in enumerate(calls):
            answer(position, await self.inspect_target(call), None)

    async def clean_all(self, calls, answer):
        for position, call in enumerate(calls):
            answer(position, await self.clean(call), None)


class Defaults:
    """The settings of each node."""

    def for_node(self, name, others):
        return NodeSettings(cluster=build_cluster_section(sorted(others)), node=NodeSection(id=name, data_dir=DATA_DIR))


class Unwatched:
    """Takes the place of the oracle that sees the clients' calls."""

    def on_stream_response(self, session_id):
        pass

    def on_request_sent(self, request):
        return lambda answer: None


class Stage:
    """A cluster, and a client that calls its leader."""

    def __init__(self):
        self.world, self.work = World(1), None
        network = Network(self.world)
        network.conditions.delay_ms = DELAY_MS
        environment = NodeEnvironment(
            network=network,
            storage=MemoryStorage(Vault(), CLUSTER_ID),
            calm_from_ms=0,
            settings=Defaults(),
            bounds=Bounds(),
            on_proposed=self._proposed,
            on_applied=lambda node, applied: None,
            on_restored=lambda node: None,
            make_handlers=lambda node: HandlerRegistry(
                [Registered(HandlerSettings(name=HANDLER, kind=SCHEME, options={}), Bucket(), built_in=True)]
            ),
        )
        cluster = Cluster(
            world=self.world,
            wires=SimulatedTcp(self.world, network),
            peer_wires=SimulatedTcp(self.world, network, "peer-wire"),
            make_node=lambda *arguments: SimulatedNode(environment, *arguments),
            oracle=RaftOracle(self.world.fail, lambda name: (1, cluster.hosts[name].node.replica.voter_view)),
            settings=raft_settings(Defaults().for_node(THREE[0], THREE)),
        )
        cluster.wires.tap = cluster.oracle.check_message
        cluster.hosts.update({name: Host(cluster, name, founders=THREE) for name in THREE})
        self.hosts = list(cluster.hosts.values())
        self.transport = Transport(self.world, network, self.hosts, THREE, Unwatched())
        self.client = Process(self.world, "client", ProcessClock(self.world, offset_ns=0, drift_ppm=0))
        self.roles = {"client": "client"}
        self.numbers = itertools.count(1_000)

    def start(self):
        for host in self.hosts:
            host.speed.delay_ms = DELAY_MS
            host.clock.set_drift(0)
            host.start()
        self.run(asyncio.sleep(0))
        leader, follower, _ = sorted(self.hosts, key=is_running_leader, reverse=True)
        self.roles |= {leader.name: "leader", follower.name: "follower"}
        self.run(self._connect(str(member_settings(leader.name).api)))

    async def _connect(self, address):
        self.truck = await connect(self.client, [address]).__aenter__()
        self.session = await self.truck.sessions.open(holder="service", ttl=3_600)

    def run(self, program):
        """Run it in the client, and let the rest of a window pass."""
        task = self.client.loop.create_task(program)
        self.world.run_until(self.world.now_ns + WINDOW_S * NS_PER_S)
        assert not self.world.failures, self.world.failures
        task.result()

    def count(self, operation, repeats=REPEATS):
        async def repeat():
            for _ in range(repeats):
                await operation(self)
                await asyncio.sleep(APART_S)

        self._catch_up(Work())
        self.work = work = Work()
        with self._counting("run_once"), self._counting("deliver"):
            self.run(repeat())
        self._catch_up(work)
        self.work = None
        assert not [name for _, _, name in work.counts if name.startswith(RARE)], "they would distort the difference"
        return work.counts

    def _catch_up(self, work):
        """The work that the tables have put off belongs to the window that caused it."""
        for host in self.hosts:
            with work.of(self.roles[host.name]) if host.name in self.roles else nullcontext():
                host.node.machine.digest()

    def _counting(self, method):
        plain = getattr(Process, method)

        def counted(process, *arguments):
            if (role := self.roles.get(process.name.removesuffix("-raft"))) is None:
                return plain(process, *arguments)
            with self.work.of(role):
                return plain(process, *arguments)

        return mock.patch.object(Process, method, counted)

    def _proposed(self, payload):
        if self.work is not None:
            self.work.log.update(entries=1, bytes=len(payload))


async def acquire(stage, ttl=3_600):
    key = f"uploads/{next(stage.numbers)}"
    await stage.truck.acquire(key, holder="service", ttl=ttl, cleanup=garbagetruck.Cleanup(HANDLER, key=key))


async def heartbeat(stage):
    await stage.truck.sessions.renew(stage.session.id)


async def temp_file(stage):
    async with stage.truck.temp_file(f"{BUCKET}/scratch"):
        pass


async def life(stage):
    await acquire(stage, ttl=2)


async def lives(stage):
    await asyncio.gather(*[life(stage) for _ in range(TOGETHER)])


ROWS = {
    # name: operation, repeats, the things that each makes, and whether they are deleted
    "acquire": (acquire, REPEATS, 1, False),
    "heartbeat": (heartbeat, REPEATS, 1, False),
    "temp_file": (temp_file, REPEATS, 1, True),
    "life": (life, REPEATS, 1, True),
    "life_in_batch": (lives, 2, TOGETHER, True),
}
NAMES = (*ROWS, "file", "idle_second")


def count_row(name):
    """Each row has a cluster of its own. `idle_second` is what is subtracted from the others."""
    stage = Stage()
    with (
        use_simulated_time(stage.world.current_process_clock_s, stage.world.random("pysyncobj")),
        stage.transport.installed(),
        mock.patch("garbagetruck.chaos.simulator.nodes.TUNING", Tuning()),
        mock.patch("garbagetruck.chaos.simulator.remote_storage.DELAY_MS", DELAY_MS),
        mock.patch.object(time, "monotonic", stage.world.current_process_clock_s),
        ExitStack() as stack,
    ):
        stack.callback(stage.world.close_all)
        stage.start()
        operation, repeats, things, are_deleted = ROWS.get(name, ROWS["heartbeat"])
        for _ in range(WARM_UPS):  # it also fills the caches, and lets the batches grow
            stage.run(operation(stage))
        if name == "idle_second":
            return divided(stage.count(None, 0), WINDOW_S)
        before, counts = Bucket.deleted, stage.count(operation, repeats)
        assert Bucket.deleted - before == repeats * things * are_deleted, "the window has the whole of each life"
        counts.subtract(stage.count(None, 0))
        return divided(counts, repeats * things)


async def count_removals(home, files):
    """The handler `file` observes and deletes so many files."""
    (root := home / "root").mkdir(parents=True)
    async with file_roots.node(home, root) as registry:
        handler, found, work = registry.find("file").handler, {}, Work()
        each = [{"path": str(number)} for number in range(files)]
        for parameters in each:
            (root / parameters["path"]).touch()
        asked = [ObserveCall(parameters=parameters, witness=None) for parameters in each]
        with work.of("handler"):
            await handler.observe_all(asked, lambda position, observation, _: found.update({position: observation}))
        calls = [
            CleanupCall(
                cluster_id=CLUSTER_ID,
                namespace="default",
                resource=parameters["path"],
                generation=1,
                parameters=parameters,
                target=handler.canonical_target(parameters),
                fencing_token=2,
                idempotency_key=f"{position:032}",
                identity=found[position].identity,
                attempt=1,
                remaining_s=lambda: 30.0,
                still_leading=lambda: True,
            )
            for position, parameters in enumerate(each)
        ]
        with work.of("handler"):
            await handler.clean_all(calls, lambda *_: None)
    assert not any(root.glob("[0-9]*")), "the files are gone"
    return work.counts


def count_file():
    """What one more file adds to a batch. The rest depends on the machine, and on the path of the root."""
    with tempfile.TemporaryDirectory() as folder, mock.patch.object(time, "monotonic", float):
        _, few, many = [asyncio.run(count_removals(Path(folder, str(files)), files)) for files in (1, 11, 31)]
    many.subtract(few)
    return divided(many, 20)


def divided(counts, by):
    return {key: count / by for key, count in counts.items()}


def count(name):
    gc.collect()  # a collection would run finalizers at a moment that depends on everything else
    return count_file() if name == "file" else count_row(name)


def figures(counts):
    totals = Counter()
    for (who, what, _), each in counts.items():
        totals[f"{who}_{what}"] += each
    return {name: round(total, 2 if name == "log_entries" else None) for name, total in sorted(totals.items()) if total}


def as_json(names):
    """It takes the process for its own."""
    _take_process()
    return json.dumps({name: figures(count(name)) for name in names}, indent=2)


def _take_process():
    gc.disable()
    configure_logs(level="info", log_format="json", node_id="n", stream=io.StringIO(), wall_ns=lambda: 0)


def main(argument=""):
    if argument not in ("", "--record"):
        _take_process()
        counts = count(argument)
        rows = [(each, who, name) for (who, what, name), each in counts.items() if what == "instructions"]
        for instructions, who, name in sorted(rows, reverse=True):
            print(f"{who:8} {instructions:6.0f} instructions {counts[who, 'calls', name]:6.1f} calls  {name}")
        return
    text = as_json(NAMES)
    if argument:
        assert COUNTS_INSTRUCTIONS, "the record is made with Python 3.15"
        RECORD.write_text(f"{text}\n")
    print(text)


if __name__ == "__main__":
    main(*sys.argv[1:])

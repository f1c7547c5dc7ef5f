"""The example in Go, built and run by its README, keeps the promises of the page of protocol.

Most tests use three real nodes with the files of `init`: TLS, tokens and enforced grants. Each node has a loopback
address of its own, so its ports are those of production.
"""

import os
import secrets
import shlex
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.client.errors import GarbageTruckError
from tests.cluster_fixtures.local import STEADY, LocalCluster, is_stopped
from tests.cluster_fixtures.pages import Reader, blocks
from tests.deploy.files import run
from tests.programs import leave_out, program
from tests.released.init_folders import init
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.deploy, pytest.mark.timeout(600)]

README = "examples/go/README.md"
DEBIAN_GOPATH = Path("/usr/share/gocode")
STOPPED_S = 60
START_S_MAX = 180
REOPENED = "the stream is open again"
NARROW_GRANT = """
[narrow]
role = "client"
proofs = ["{proof}"]
namespaces = ["default"]
resources = ["go/"]
cleanups = ["{root}/go/incoming/"]
"""


def commands(*headings):
    return [command for block in blocks(README) if block.heading in headings for command in block.commands]


@pytest.fixture(scope="module")
def example(tmp_path_factory):
    """The reader's copy of the example, with the program `uploads` in it."""
    for name in ("go", "protoc", "protoc-gen-go", "protoc-gen-go-grpc"):
        program(name)
    if not (DEBIAN_GOPATH / "src/google.golang.org/grpc").exists():
        leave_out("golang-google-grpc-dev")
    folder = tmp_path_factory.mktemp("go")
    script = "\n".join(commands("Generate the stubs", "Build with Debian's libraries"))
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    run("bash", "-ec", script, cwd=folder, env=os.environ | {"PATH": path})
    return folder / "go-uploads"


class Upload:
    """A running `uploads send`, which has made its file and waits for more input."""

    def __init__(self, process, log):
        self.process = process
        self.log = log
        until(lambda: "writing " in log.read_text() or process.poll() is not None)
        assert process.poll() is None, log.read_text()
        self.path = Path(log.read_text().partition("writing ")[2].splitlines()[0])

    @property
    def streams_reopened(self):
        return self.log.read_text().count(REOPENED)

    def finish(self, content):
        """Write the content, and return the ticket."""
        ticket, _ = self.process.communicate(content, timeout=60)
        assert self.process.returncode == 0, self.log.read_text()
        return ticket.strip()


class Site:
    """Three nodes with the files of `init`, and the programs that use them. `running` ends every process."""

    def __init__(self, desk, example, running):
        self.desk = desk
        self.example = example
        self.running = running
        self.root = desk / "uploads"
        self.folder = desk / "production"
        network = f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(250)}"
        self.hosts = [f"{network}.{number}" for number in (1, 2, 3)]
        self.nodes = {}
        self.uploads = []

    def found(self):
        self.root.mkdir()
        self.root.chmod(0o2770)
        init(self.folder, f"--node={','.join(self.hosts)}", f"--root={self.root}")
        self.narrow_token, proof = Reader(self.desk, "").run("garbagetruck access token").split()[:2]
        with (self.folder / "grants.toml").open("a") as grants:
            grants.write(NARROW_GRANT.format(proof=proof, root=self.root))
        init(self.folder)
        founder, *others = self.hosts
        self.start_node(founder, "--bootstrap")
        for host in others:
            self.start_node(host, "--join")
        self.admin = self.running.enter_context(self.connect("admin"))
        self.app = self.running.enter_context(self.connect("app"))
        until(lambda: self.reachable_nodes() == 1, START_S_MAX)
        for host in others:
            addresses = f"--api {host}:7601 --http {host}:7201 --raft {host}:7301 --peer {host}:7501"
            self.reader("operator").run(f"garbagetruck member add {host} {addresses}")
        self.reader("operator").run("garbagetruck namespace set default --grace-min 1s --yes")

    def start_node(self, host, *flags):
        config = self.folder / host / "node.toml"
        command = [sys.executable, "-m", "garbagetruck.cluster.node", "--config", config, *flags]
        variables = STEADY | {"GARBAGETRUCK_NODE_DATA_DIR": str(self.desk / host)}
        self.nodes[host] = self.start(command, variables, self.desk / f"{host}.log")

    def start(self, command, variables, log, **options):
        with log.open("a") as file:
            process = subprocess.Popen(command, env=os.environ | variables, stderr=file, text=True, **options)
        self.running.enter_context(process)
        self.running.callback(process.kill)
        return process

    def kill_node(self, host):
        self.nodes[host].kill()
        self.nodes[host].wait()

    def reachable_nodes(self):
        with suppress(GarbageTruckError):
            return sum(node.reachable for node in self.admin.status(timeout=3).nodes)
        return 0

    def mend(self):
        """End the uploads of an earlier test, and start the nodes that it has killed."""
        for upload in self.uploads:
            upload.process.kill()
        for host in self.hosts:
            if self.nodes[host].poll() is not None:
                self.start_node(host)
        until(lambda: self.reachable_nodes() == len(self.hosts), START_S_MAX)

    @property
    def leader(self):
        return until(lambda: self.admin.status().leader_id)

    def variables(self, name):
        """Those of `NAME.env`."""
        words = shlex.split((self.folder / f"{name}.env").read_text())
        return dict(each.split("=", 1) for each in words if each != "export")

    def reader(self, name):
        variables = self.variables(name)
        return Reader(self.example, variables["GARBAGETRUCK_ENDPOINTS"], **variables)

    def connect(self, name):
        tls = garbagetruck.Tls(authority=self.folder / "tls/api-ca.pem")
        endpoints = [f"{host}:7601" for host in self.hosts]
        return garbagetruck.connect_sync(endpoints, tls=tls, token=self.folder / f"{name}.token", timeout=30)

    def upload(self, first_host=None, **variables):
        """Start `uploads send`. Its calls and its stream go to `first_host`, until that node fails."""
        variables = self.variables("app") | variables
        if first_host:
            hosts = sorted(self.hosts, key=lambda host: host != first_host)
            variables["GARBAGETRUCK_ENDPOINTS"] = ",".join(f"{host}:7601" for host in hosts)
        log = self.desk / f"upload-{secrets.token_hex(4)}.log"
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = self.start([self.example / "uploads", "send"], variables, log, **pipes)
        self.uploads.append(Upload(process, log))
        return self.uploads[-1]

    def go(self, *arguments, **variables):
        """Run the example to its end."""
        command = [self.example / "uploads", *arguments]
        environment = os.environ | self.variables("app") | variables
        return subprocess.run(command, env=environment, input="", capture_output=True, text=True, check=False)

    def ticket(self, content):
        """A file that Python has handed over, and its ticket."""
        with self.app.temp_file() as upload:
            upload.path.write_text(content)
            return upload.path, upload.hand_over("1h")

    def wait_for_a_crash_cleanup(self):
        """Kill another upload, and wait for its file to go. So a TTL and the grace have passed, and cleanups run."""
        other = self.upload()
        other.process.kill()
        until(lambda: not other.path.exists())

    def session_of(self, upload):
        (lease,) = self.admin.list_leases(resource=str(upload.path))
        return lease.session_id


@pytest.fixture(scope="module")
def shared_site(example, tmp_path_factory):
    with ExitStack() as running:
        made = Site(tmp_path_factory.mktemp("site"), example, running)
        made.found()
        yield made


@pytest.fixture
def site(shared_site):
    shared_site.mend()
    return shared_site


@contextmanager
def stopped(process):
    process.send_signal(signal.SIGSTOP)
    until(lambda: is_stopped(process.pid))
    try:
        yield
    finally:
        process.send_signal(signal.SIGCONT)


def visible_files(root):
    return {each.name for each in root.iterdir() if not each.name.startswith(".")}


def test_source_is_formatted_and_vetted(example):
    assert run(program("gofmt"), "-l", *example.glob("*.go")) == ""
    gopath = {"GO111MODULE": "off", "GOPATH": f"{example}/gopath:{DEBIAN_GOPATH}"}
    run("go", "vet", cwd=example, env=os.environ | gopath)


def test_page_generates_the_stubs_for_java(tmp_path):
    for name in ("protoc", "grpc_java_plugin"):
        program(name)
    (block,) = blocks("docs/reference/protocol.md")
    Reader(tmp_path, "").run(*block.commands)
    assert (tmp_path / "stubs/garbagetruck/v1/TemporaryServiceGrpc.java").exists()


def test_readme_passes_tickets_on_a_trial_cluster(example, tmp_path):
    with LocalCluster(tmp_path / "cluster") as cluster:
        output = Reader.of(cluster, example).run(*commands("Connect", "Pass tickets"))
        assert output.splitlines()[-2:] == ["from Go", "from Python"]
        until(lambda: visible_files(cluster.files) == {"greeting.txt"})


def test_readme_passes_tickets_in_production(site):
    before = visible_files(site.root)
    output = site.reader("app").run(*commands("Pass tickets"))
    assert output.splitlines()[-2:] == ["from Go", "from Python"]
    until(lambda: visible_files(site.root) - before == {"greeting.txt"})

    # The keep was recorded, so not even a lease with a cleanup would delete the copy.
    assert site.app.acquire("again", ttl="1m", cleanup="file:path=greeting.txt").kept


def test_i14_keeps_last_and_refusals_leave_the_ticket_open(site):
    before = visible_files(site.root)
    kept, kept_ticket = site.ticket("kept")
    assert site.go("keep", kept_ticket).stdout == f"{kept}\n"
    assert site.go("keep", kept_ticket).stdout == f"{kept}\n", "a message may be delivered twice"

    waiting, ticket = site.ticket("waiting")
    site.app.acquire("taken", ttl="1h", cleanup="file:path=taken.txt")
    assert "FailedPrecondition" in site.go("keep-as", ticket, "taken.txt").stderr

    with site.app.temp_dir() as work:
        (work / "part").write_text("part")
        with site.app.use(work / "part") as part:
            part_ticket = part.hand_over("1h")
    assert "is in a temporary folder" in site.go("keep", part_ticket).stderr
    assert site.go("keep-as", part_ticket, "part.txt").returncode == 0

    site.wait_for_a_crash_cleanup()
    until(lambda: visible_files(site.root) - before == {kept.name, waiting.name, "part.txt"})
    assert "the ticket's file is gone" in site.go("keep", part_ticket).stderr


def test_a_narrow_grant_uses_its_own_names_and_any_ticket(site):
    upload = site.upload(GARBAGETRUCK_TOKEN=site.narrow_token)
    (lease,) = site.admin.list_leases(resource=f"go/{upload.path.name}")
    assert lease.holder.startswith("narrow-temp@")
    assert upload.path.parent == site.root / "go/incoming"
    assert upload.path.parent.stat().st_mode == site.root.stat().st_mode
    with site.app.use(upload.finish("narrow")) as received:
        assert received.path.read_text() == "narrow"
        received.end_ticket()
    until(lambda: not upload.path.exists())

    original, ticket = site.ticket("outside the grant")
    copy = site.go("keep-as", ticket, "copy.txt", GARBAGETRUCK_TOKEN=site.narrow_token)
    assert copy.returncode == 0, copy.stderr
    until(lambda: not original.exists())
    assert (site.root / "go/incoming/copy.txt").read_text() == "outside the grant"


def test_it_stops_when_its_session_is_gone(site):
    upload = site.upload()
    site.admin.sessions.close(site.session_of(upload))
    assert upload.process.wait(timeout=60) == 1
    assert "the session is lost" in upload.log.read_text()


def test_i18_the_file_stays_while_the_program_is_stopped(site):
    """One program has its stream at the leader, which dies meanwhile. The other one's node lives on."""
    leader = site.leader
    follower = next(host for host in site.hosts if host != leader)
    uploads = [site.upload(leader), site.upload(follower)]
    with stopped(uploads[0].process), stopped(uploads[1].process):
        until_s = time.monotonic() + STOPPED_S
        site.kill_node(leader)
        while time.monotonic() < until_s:
            site.wait_for_a_crash_cleanup()
        assert site.leader != leader
        rows = site.reader("operator").run("garbagetruck resource list").splitlines()
        for upload in uploads:
            (row,) = (each for each in rows if upload.path.name in each)
            assert "(silent)" in row

    for upload in uploads:
        until(lambda upload=upload: upload.streams_reopened)
        with site.app.use(upload.finish("whole")) as received:
            assert received.path.read_text() == "whole"


def test_the_group_may_read_a_new_file_whatever_the_umask(site):
    command = [site.example / "uploads", "send"]
    ticket = subprocess.check_output(command, env=os.environ | site.variables("app"), input="", text=True, umask=0o077)
    with site.connect("app") as truck, truck.use(ticket) as received:
        assert received.path.stat().st_mode & 0o777 == 0o640
        received.end_ticket()


def test_i15_the_file_outlives_its_node_and_goes_after_a_kill(site):
    leader = site.leader
    upload = site.upload(leader)
    session = site.session_of(upload)

    site.kill_node(leader)
    until(lambda: upload.streams_reopened)
    site.wait_for_a_crash_cleanup()
    assert site.leader != leader
    assert upload.path.exists()
    assert site.session_of(upload) == session

    upload.process.kill()
    until(lambda: not upload.path.exists())  # without a new stream, this would take an hour


def test_i15_the_stream_leaves_a_node_that_hangs(site):
    follower = next(host for host in site.hosts if host != site.leader)
    upload = site.upload(follower)

    with stopped(site.nodes[follower]):
        until(lambda: upload.streams_reopened)
    site.wait_for_a_crash_cleanup()  # the node now sees that its stream was closed, which must not count as an exit
    assert upload.path.exists()

    upload.process.kill()
    until(lambda: not upload.path.exists())

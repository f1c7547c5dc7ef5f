"""`lease exec TICKET` protects the ticket's file as `use` does. Other leases on a ticket get a warning."""

import signal
import subprocess
from contextlib import ExitStack

import pytest

import garbagetruck
from garbagetruck.base import in_use
from garbagetruck.base.roots import ID_FILE
from garbagetruck.cli.exits import Exit
from garbagetruck.client.errors import InvalidArgument
from garbagetruck.testing import Cluster
from tests.cluster_fixtures.command_line import GARBAGETRUCK, Line, environment
from tests.cluster_fixtures.local import LocalCluster, has_exited
from tests.support.waiting import until

long = pytest.mark.long
JOB = 'echo $$ > new; mv new pid; until [ -e go ]; do sleep 0.05; done; cat "$GARBAGETRUCK_PATH"'
REFUSAL = "does not protect the ticket's file"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("ticket") / "c", nodes=1) as local:
        Line(local)("namespace set --no-brake --yes")
        yield local


@pytest.fixture
def truck(cluster):
    with garbagetruck.connect_sync(cluster.endpoints, timeout=30) as opened:
        yield opened


class Upload:
    """A file with a ticket, and the commands that get that ticket."""

    def __init__(self, cluster, truck, home, stack):
        self.truck = truck
        self.home = home
        self.cli = Line(cluster)
        self._variables = environment(cluster)
        self._stack = stack
        with truck.temp_file(grace=0) as file:
            file.path.write_text("content")
            self.ticket = file.hand_over("1h")
        self.path = file.path

    def spawn(self, *flags, script=JOB, typed=None):
        argv = [*GARBAGETRUCK, "lease", "exec", typed or self.ticket, *flags, "--", "sh", "-c", script]
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        process = subprocess.Popen(argv, env=self._variables, cwd=self.home, text=True, **streams)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        self._stack.callback((self.home / "go").touch)
        return process

    def start(self, *flags):
        process = self.spawn(*flags)
        until(lambda: (self.home / "pid").exists() or process.poll() is not None)
        assert process.poll() is None, process.stderr.read()
        return process

    def ended(self, process):
        (self.home / "go").touch()
        out, err = process.communicate(timeout=60)
        assert self.ticket[12:40] not in out + err
        return process.returncode, out, err

    def run(self, *flags, **options):
        return self.ended(self.spawn(*flags, **options))

    def refusal(self, *flags, typed=None, exits=Exit.REFUSED):
        """Run it in this process, and return the error."""
        started = self.home / "started"
        out, err = self.cli("lease exec", typed or self.ticket, *flags, "--", "touch", str(started), exits=exits)
        assert (out, started.exists(), self.ticket[12:40] in err) == ("", False, False)
        return err

    def end_ticket(self):
        with self.truck.use(self.ticket, grace=0) as received:
            received.end_ticket()

    def leases(self):
        return list(self.truck.list_leases(resource=str(self.path)))

    def outlast(self, ttl):
        """Wait until a lease of this TTL has expired, and its file is cleaned."""
        marker = self.path.with_name(f"marker-{self.home.name}")
        marker.touch()
        self.truck.acquire(marker.name, ttl=ttl, grace="1s", cleanup=f"file:path={marker.name}")
        until(lambda: not marker.exists())

    def is_locked(self):
        with (self.path.parent / ID_FILE).open() as id_file:
            return in_use.is_locked(id_file.fileno(), self.path.name)


@pytest.fixture
def upload(cluster, truck, tmp_path):
    with ExitStack() as stack:
        yield Upload(cluster, truck, tmp_path, stack)


def test_i1_file_stays_while_the_command_runs(upload):
    process = upload.start()
    upload.end_ticket()
    upload.outlast("1s")
    (lease,) = upload.leases()
    assert lease.session_id
    assert lease.labels["program"].endswith(":sh")
    assert upload.is_locked()
    assert upload.ticket not in upload.cli("lease list -o json")[0] + upload.cli("resource list -o json")[0]
    assert upload.ended(process) == (0, "content", "")
    until(lambda: not upload.path.exists())


@long
def test_command_gets_the_path_and_the_ticket_stays_open(upload):
    code, out, err = upload.run(script="env; exit 7", typed=f" {upload.ticket}\r\n")
    assert (code, err) == (7, "")
    assert {f"GARBAGETRUCK_PATH={upload.path}", f"GARBAGETRUCK_RESOURCE={upload.path}"} <= {*out.splitlines()}
    assert [each.kind for each in upload.leases()] == ["ticket"]
    assert not upload.is_locked()


@long
@pytest.mark.parametrize(
    ("damage", "problem"),
    [
        ('"{}"'.format, "has quotes"),
        ("b'{}'".format, "has quotes"),
        ('{{"ticket": "{}", "url": "/a"}}'.format, "has quotes"),
        (lambda ticket: ticket[:64], "is incomplete"),
        (lambda ticket: ticket[:20], "is incomplete"),
    ],
)
def test_damaged_ticket_starts_nothing(upload, damage, problem):
    assert problem in upload.refusal("--ttl", "30s", typed=damage(upload.ticket))


@long
def test_ticket_of_another_namespace_starts_nothing(upload):
    upload.cli("namespace set other")
    assert "another namespace" in upload.refusal("-n", "other")


@long
def test_ended_ticket_works_until_its_file_is_gone(upload):
    with upload.truck.use(upload.path, grace=0):
        upload.end_ticket()
        code, out, err = upload.run()
    assert (code, out) == (0, "content")
    assert err.startswith(f"Warning: the ticket of {upload.path} was used before")
    until(lambda: not upload.path.exists())
    assert upload.run(script="echo started")[:2] == (Exit.NOT_FOUND, "")


@long
def test_flags_apply_to_the_lease(upload):
    flags = ["--ttl=2h", "--holder=scanner", "--label=job=7", "--grace=1h", "--existing", "--resume"]
    process = upload.start(*flags)
    (lease,) = (each for each in upload.leases() if each.kind != "ticket")
    assert (lease.ttl, lease.holder, lease.labels) == (7_200, "scanner", {"job": "7"})
    assert upload.truck.resources.get(str(upload.path)).grace_ms == 3_600_000
    assert upload.ended(process) == (0, "content", "")


@long
@pytest.mark.parametrize("flags", [["--request-id", "a"], ["--unkeep"], ["--unkeep-all"]])
def test_flags_without_a_meaning_are_refused(upload, flags):
    assert flags[0] in upload.refusal(*flags, exits=Exit.USAGE)


@long
def test_i14_only_success_keeps_the_file(upload):
    assert upload.run("--keep-resource", script="exit 3") == (3, "", "")
    assert not upload.truck.resources.explain(str(upload.path)).kept
    assert upload.run("--keep-resource") == (0, "content", "")
    upload.end_ticket()
    upload.outlast("1s")
    assert upload.run("--keep-resource")[:2] == (0, "content")


@long
def test_part_of_a_folder_is_protected_but_cannot_be_kept(upload, truck):
    with truck.temp_dir() as work:
        (work / "page").write_text("part")
        with truck.use(work / "page") as part:
            upload.ticket = part.hand_over("1h")
    code, out, err = upload.run("--keep-resource")
    assert (code, out) == (Exit.REFUSED, "")
    assert "part of a temporary folder" in err
    assert upload.run() == (0, "part", "")
    assert len(list(truck.list_leases(resource=str(work)))) == 1


@long
def test_i18_background_process_keeps_the_lock(upload):
    process = upload.spawn(script=f"({JOB} > read) >/dev/null 2>&1 &")
    assert process.wait(60) == 0
    upload.end_ticket()
    upload.outlast("1s")
    (upload.home / "go").touch()
    until(lambda: not upload.path.exists())
    assert (upload.home / "read").read_text() == "content"


@long
def test_i15_command_outlasts_a_suspension(upload):
    process = upload.start("--ttl=2s")
    upload.end_ticket()
    process.send_signal(signal.SIGSTOP)
    upload.outlast("4s")
    process.send_signal(signal.SIGCONT)
    assert upload.ended(process)[:2] == (0, "content")


@long
def test_i15_lost_lease_stops_the_command(upload):
    process = upload.start("--ttl=2s", "--holder=lost")
    upload.cli("lease release --holder lost")
    assert process.wait(60) == Exit.PRECONDITION
    assert has_exited(int((upload.home / "pid").read_text()))
    assert upload.ended(process)[2].count("Error") == 1


@long
@pytest.mark.parametrize(("keeps", "code"), [(False, 0), (True, Exit.UNREACHABLE)])
def test_command_ends_during_an_outage(upload, cluster, keeps, code):
    process = upload.start("--timeout=3s", *["--keep-resource"] * keeps)
    with ExitStack() as stack:
        cluster.signal("n1", signal.SIGSTOP)
        stack.callback(cluster.resume_all)
        (upload.home / "go").touch()
        if keeps:
            assert any("not kept yet" in line for line in process.stderr)
            process.terminate()
        assert process.wait(60) == code, process.stderr.read()


@long
def test_name_that_begins_like_a_ticket_stays_a_name(upload):
    assert upload.run("--ttl=1m", typed="gtt_orders", script="echo $GARBAGETRUCK_RESOURCE") == (0, "gtt_orders\n", "")
    assert "Missing option '--ttl'" in upload.refusal(typed="gtt_orders", exits=Exit.USAGE)


@long
def test_i21_ticket_as_a_name_is_refused(upload, truck):
    code, _, err = upload.run("--ttl=1m", "--cleanup=file:path=other", script="true")
    assert (code, err.count(REFUSAL)) == (Exit.REFUSED, 1)
    for flags in ("", "--existing", "--existing other"):
        out, err = upload.cli(f"lease acquire --ttl 1s {flags}", upload.ticket, exits=None)
        assert err.count(REFUSAL) == 1
        assert upload.ticket not in out + err
    with pytest.raises(InvalidArgument, match=REFUSAL) as refused:
        truck.acquire(upload.ticket, ttl=1)
    assert upload.ticket not in str(refused.value)


@long
def test_object_is_named_by_its_url():
    with Cluster(), garbagetruck.temp_file("s3://media/uploads/") as upload:
        argv = [*GARBAGETRUCK, "lease", "exec", upload.hand_over("1h"), "--timeout=30s", "--"]
        said = subprocess.check_output([*argv, "printenv", "GARBAGETRUCK_PATH"], text=True)
    assert said == f"s3://media/{upload.key}\n"

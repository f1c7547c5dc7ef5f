"""The pages of both examples work as printed, and their servers lose no upload and leave none, each under its own user.

No test waits for a time. It abandons a further upload, and knows that the pause has run out when that one is gone.
"""

import json
import re
import shlex
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from tests.architecture.checkout import ROOT
from tests.deploy import npm
from tests.deploy.files import run
from tests.deploy.machines import Machines
from tests.deploy.reader import CERTIFICATE, Reader, start_database
from tests.deploy.terminal import terminal
from tests.deploy.upload_clients import HALF_BYTES, FilePond, Tus, WholeFilePond
from tests.programs import program
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.deploy, pytest.mark.timeout(1_800)]
both = pytest.mark.parametrize("kind", [Tus, FilePond], ids=["tus", "filepond"])

PAUSE_S = 20
DELETED_S_MAX = 180
GIVEN = """
PATH=$PATH:/opt/garbagetruck/bin CHECKOUT=/opt/checkout
TLS='sslmode=verify-full&sslrootcert=/opt/public.crt'
export DATABASE_URL="postgresql://trial:trial-w0rd@db.example.com/trial?$TLS"
SITE_URL="postgresql://site:site-w0rd@db.example.com/site?$TLS"
CLEANER_URL="postgresql://cleaner:cleaner-w0rd@db.example.com/site?$TLS"
"""
CLUSTER = """
garbagetruck init production --node n1.example.com --root /srv/uploads
sh production/send --bootstrap n1.example.com
. production/operator.env
"""
ROWS = """
SELECT upload_id FROM django_drf_filepond_temporaryupload
UNION ALL SELECT upload_id FROM django_drf_filepond_temporaryuploadchunked
"""


class TusReader(Reader):
    page = "examples/tus_server/README.md"
    examples = ("examples/tus_server/server.js",)


class GuideReader(Reader):
    page = "examples/filepond/README.md"
    examples = ("examples/filepond/uploads.py",)

    def has_row(self, upload):
        return upload.id in self.desk.type(f'psql "$SITE_URL" -Atc "{ROWS}"').split()

    def explain(self, upload):
        return self.desk.type(f"garbagetruck resource explain {upload.resource}")

    def wait_until_deleted(self, upload):
        assert upload.files(), "there is something to delete"
        until(lambda: not upload.files(), DELETED_S_MAX, period_s=0.2)
        assert not self.has_row(upload)

    def outlast_the_pause(self, kind):
        self.wait_until_deleted(kind(self.site))

    def restart(self, kind, setting):
        """Give a server's unit a setting, in place of the one that it got last."""
        file = self.site.path("n1", f"/etc/systemd/system/{kind.service}.service.d/test.conf")
        file.parent.mkdir(exist_ok=True)
        file.write_text(f"[Service]\nEnvironment=PAUSE_SECONDS_MAX={PAUSE_S}\n{setting}\n")
        self.n1.type(f"sudo systemctl daemon-reload && sudo systemctl restart {kind.service}")
        self.wait_for_server(kind)

    def kill(self, kind):
        """Return when systemd has started the server again."""
        restarts = f"systemctl show --value -p NRestarts {kind.service}"
        before = self.n1.type(restarts)
        self.n1.type(f"sudo systemctl kill --signal KILL {kind.service}")
        until(lambda: self.n1.type(restarts) != before, period_s=0.5)
        self.wait_for_server(kind)

    def wait_for_server(self, kind):
        def listens():
            with suppress(ConnectionError), self.site.connect("n1", kind.port):
                return True
            return False

        until(listens, 60, period_s=0.2)


def provide_packages(site, folder):
    """Give the machines Node.js, and caches from which pip and npm install without a network."""
    download = "-m pip download --only-binary :all: --python-version 3.15 -r examples/filepond/requirements.txt"
    run(sys.executable, *download.split(), "--dest", folder / "wheels", cwd=ROOT)
    shutil.copytree(ROOT / "examples/tus_server", folder / "tus")
    install = f"npm pack {ROOT}/client/node && npm install"
    npm.shell(install, cwd=folder / "tus", npm_config_cache=str(folder / "npm-cache"))
    registry = npm.shell("npm config get registry", cwd=folder).strip()
    for name in ("desk", "n1", "db"):
        run("cp", "-r", folder / "wheels", folder / "private.key", folder / "public.crt", site.path(name, "/opt"))
        shutil.copy(program("node"), site.path(name, "/usr/local/bin"))
    shutil.copytree(program("npm").resolve().parents[1], site.path("desk", "/usr/local/lib/npm"))
    site.path("desk", "/usr/local/bin/npm").symlink_to("../lib/npm/bin/npm-cli.js")
    shutil.copytree(folder / "npm-cache", site.desk / ".npm")
    (site.desk / ".npmrc").write_text(f"registry={registry}\noffline=true\naudit=false\nupdate-notifier=false\n")
    site.type("sudo chown -R ann: .npm")


@pytest.fixture(scope="module")
def reader(machine_root, tmp_path_factory):
    """A reader who has followed both pages, and has then shortened the pause."""
    folder = tmp_path_factory.mktemp("site")
    run("sh", "-ec", CERTIFICATE, cwd=folder)
    with closing(Machines(machine_root, folder, shared=("uploads",))) as site:
        site.boot("desk", "n1", "db")
        provide_packages(site, folder)
        start_database(site, owners=("trial", "site"))
        with terminal(site, "desk") as desk, terminal(site, "n1") as n1:
            _, reader = readers = TusReader(site, desk, n1), GuideReader(site, desk, n1)
            desk.type(GIVEN)
            n1.type("CHECKOUT=/opt/checkout")
            for each in readers:
                each.read_up_to("In production")
            desk.type(CLUSTER)
            for each in readers:
                each.read_up_to("Limits")
                assert each.unread == []
            desk.type("garbagetruck namespace set default --grace-min 1s --yes")
            for kind in (Tus, FilePond):
                reader.restart(kind, "")
            try:
                yield reader
            finally:
                n1.type("sudo journalctl --no-pager -o cat -n 60 -u tus -u filepond")


def test_each_server_has_its_own_user(reader):
    pids = "$(systemctl show --value -p MainPID garbagetruck tus filepond)"
    users = reader.n1.type(f"for pid in {pids}; do ps -o user:20= $pid; done")
    assert users.split() == ["garbagetruck", "tus", "filepond"]


def test_i4_abandoned_uploads_go_with_their_folders_and_rows(reader):
    uploads = [kind(reader.site) for kind in (Tus, FilePond, FilePond, WholeFilePond)]
    assert uploads[0].send(0, HALF_BYTES) == 204
    assert uploads[1].send(0, HALF_BYTES) == 200
    assert uploads[2].send(0) == 200
    assert [reader.has_row(each) for each in uploads] == [False, True, True, True]
    assert all(each.files() for each in uploads)

    until(lambda: not any(each.files() for each in uploads), DELETED_S_MAX, period_s=0.2)
    assert not any(map(reader.has_row, uploads))
    assert [each.send(HALF_BYTES) for each in uploads] == [404] * 4
    assert [each.submit() for each in uploads] == [404] * 4, "nothing that is gone is reported as finished"
    reader.n1.type("sudo -u garbagetruck garbagetruck trash purge filepond tus --root /srv/uploads --yes")
    assert [*reader.site.folder.glob("uploads/.garbagetruck-trash/*/*.*")] == []


@both
def test_i14_finished_and_cancelled_uploads_raise_no_alarm(reader, kind):
    finished = [kind(reader.site) for _ in range(8)]
    for each in finished:
        assert each.send(0) in (200, 204)
        assert each.submit() == 200
    for each in (kind(reader.site) for _ in range(8)):
        assert kind is Tus or each.send(0) == 200
        assert each.cancel() == 204
    for _ in range(8 if kind is FilePond else 0):
        assert finished[0].post_form('name="filepond"', b"no file", {})[0] == 400

    reader.outlast_the_pause(kind)
    assert all(each.result() == each.content for each in finished)
    assert json.loads(reader.desk.type("garbagetruck status --strict -o json"))["cleanup"]["finds_nothing"] == []


def test_submission_that_races_a_revert_leaves_no_unrecorded_copy(reader):
    with ThreadPoolExecutor(2) as threads:
        for _ in range(30):
            upload = WholeFilePond(reader.site)
            submitting, cancelling = threads.submit(upload.submit), threads.submit(upload.cancel)
            assert (submitting.result(), (upload.root / "stored" / upload.id).exists()) in ((200, True), (404, False))
            assert cancelling.result() in (204, 404)


@both
def test_i1_request_that_outlasts_the_pause_arrives_whole(reader, kind):
    upload = kind(reader.site)
    upload.begin_slow_request()
    until(lambda: "after its use" in reader.explain(upload), period_s=0.5)
    reader.outlast_the_pause(kind)
    assert upload.end_slow_request() in (200, 204)
    assert upload.submit() == 200
    reader.outlast_the_pause(kind)
    assert upload.result() == upload.content


@both
def test_i4_upload_of_a_silent_client_goes(reader, kind):
    upload = kind(reader.site)
    upload.begin_slow_request()
    with closing(upload.slow):
        until(lambda: "after its use" in reader.explain(upload), period_s=0.5)
        reader.wait_until_deleted(upload)


@both
def test_i4_after_a_kill_one_upload_is_resumed_and_the_other_goes(reader, kind):
    resumed, abandoned = kind(reader.site), kind(reader.site)
    for each in (resumed, abandoned):
        each.begin_slow_request()
        until(lambda each=each: "after its use" in reader.explain(each), period_s=0.5)
    reader.outlast_the_pause(kind)  # a timer from before the requests would have run out
    with closing(resumed.slow), closing(abandoned.slow):
        reader.kill(kind)

    assert resumed.send(resumed.offset()) in (200, 204)
    assert resumed.submit() == 200
    reader.wait_until_deleted(abandoned)
    reader.outlast_the_pause(kind)
    assert resumed.result() == resumed.content


def test_i14_upload_that_a_killed_server_had_completed_stays(reader):
    upload = Tus(reader.site)
    (upload.root / upload.id).write_bytes(upload.content)  # as a server leaves it that dies before the keep
    assert upload.offset() == len(upload.content)
    reader.outlast_the_pause(Tus)
    assert upload.result() == upload.content


def test_i1_upload_from_before_the_cluster_stays(reader):
    upload = Tus(reader.site)
    new_id, upload.id = upload.id, "earlier"
    reader.n1.type(f"sudo -u tus sh -c 'cd /srv/uploads/tus; touch earlier; cp {new_id}.json earlier.json'")
    assert upload.send(0, HALF_BYTES) == 204
    reader.outlast_the_pause(Tus)
    assert upload.send(HALF_BYTES) == 204
    assert upload.result() == upload.content


@both
def test_requests_are_turned_away_while_the_cluster_is_down(reader, kind):
    upload = kind(reader.site)
    reader.n1.type("sudo systemctl stop garbagetruck")
    try:
        assert upload.send(0) == 503
    finally:
        reader.n1.type("sudo systemctl start garbagetruck")
    until(lambda: upload.send(0) in (200, 204), 60, period_s=0.5)
    assert upload.submit() == 200
    assert upload.result() == upload.content


def test_error_under_the_usual_umask_prints_a_command_that_works(reader):
    reader.restart(FilePond, "UMask=0022")
    upload = WholeFilePond(reader.site)
    reader.restart(FilePond, "")

    def advice():
        return re.search(r"run `(sudo .*?)`.*UMask=0007", reader.explain(upload))

    command = until(advice, DELETED_S_MAX, period_s=1)[1]
    assert upload.files()
    reader.n1.type(f"sh -c {shlex.quote(command)}")
    until(lambda: not upload.files(), DELETED_S_MAX, period_s=0.2)

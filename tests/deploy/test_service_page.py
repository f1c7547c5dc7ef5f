"""The page of the example works as printed, from `up` on a laptop to the recovery, on machines with a real systemd.

The test supplies only what the page names as given. Between the page's sections it kills a job and an import.
"""

import json
import re
import shutil
import sys
import time
import zipfile
import zlib
from contextlib import closing

import pytest

from tests.architecture.checkout import ROOT
from tests.deploy.files import run
from tests.deploy.machines import Machines
from tests.deploy.reader import CERTIFICATE, Reader, start_database
from tests.deploy.terminal import terminal
from tests.programs import program
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.deploy, pytest.mark.timeout(1_800)]

RESULT = '{"article": "apples", "cents": 120}\n{"article": "pears", "cents": 95}\n'
ROWS = ["apples|120", "pears|95"]
SCRATCH_S_MAX = 30
LONG_GRACE_MS = 15 * 60_000
LARGE_REPEATS = 500_000
"""The job takes seconds, so that the test can kill it halfway."""
STORE = """
systemd-run -E MINIO_ROOT_USER=key-id -E MINIO_ROOT_PASSWORD=hush-hush -E MINIO_UPDATE=off -E MINIO_BROWSER=off \
    -E MINIO_CALLHOME_ENABLE=off -E HOME=/var/tmp /opt/minio server --address :443 --certs-dir /opt /var/lib/minio
"""
GIVEN = """
CHECKOUT=/opt/checkout PRICES_PASSWORD=prices-w0rd CLEANER_PASSWORD=cleaner-w0rd S3_KEY_ID=key-id S3_SECRET=hush-hush
export DATABASE_URL='postgresql://trial:trial-w0rd@db.example.com/trial?sslmode=require'
"""


def s3(site, call):
    """Prints the value of an expression with botocore's client `s3`."""
    variables = "AWS_ACCESS_KEY_ID=key-id AWS_SECRET_ACCESS_KEY=hush-hush AWS_MAX_ATTEMPTS=10"
    client = "get_session().create_client('s3', endpoint_url='https://s3.example.com', verify='/opt/public.crt')"
    script = f"from botocore.session import get_session\nfrom zlib import crc32\ns3 = {client}\nprint({call}, end='')"
    return site.type(f"{variables} /opt/garbagetruck/bin/python <<'END'\n{script}\nEND", "s3")


@pytest.fixture
def site(machine_root, tmp_path):
    """A database server and an S3 store whose certificate all machines trust, and the example's packages for pip."""
    names, wheels = ("desk", "n1", "db", "s3"), tmp_path / "wheels"
    pins = [f"--constraint={each}" for each in ("requirements.txt", "tests/requirements.txt")]
    download = "-m pip download --only-binary :all: --python-version 3.15 -r examples/price_lists/requirements.txt"
    run(sys.executable, *download.split(), *pins, "--dest", wheels, cwd=ROOT)
    run("sh", "-ec", CERTIFICATE, cwd=tmp_path)
    with closing(Machines(machine_root, tmp_path, shared=("uploads",))) as site:
        site.boot(*names)
        for name in names:
            run("cp", "-r", wheels, tmp_path / "private.key", tmp_path / "public.crt", site.path(name, "/opt"))
            site.type("cp /opt/public.crt /usr/local/share/ca-certificates && update-ca-certificates", name, "root")
        start_database(site, owners=("trial", "prices"))
        shutil.copy(program("minio"), site.path("s3", "/opt"))
        site.type(STORE, "s3", "root")
        versioning = "s3.put_bucket_versioning(Bucket='prices', VersioningConfiguration={'Status': 'Enabled'})"
        s3(site, f"s3.create_bucket(Bucket='prices') and {versioning} and ''")
        try:
            yield site
        finally:
            site.type("sudo journalctl --no-pager -o cat -n 60 -u prices@api -u prices@worker", "n1")


class ServiceReader(Reader):
    """What the test does between the page's sections."""

    page = "examples/price_lists/README.md"
    examples = ("examples/price_lists/app.py",)
    looks = re.compile(r"(curl -sS localhost|garbagetruck cleanup list|sudo journalctl)[^|]*")

    def sql(self, query):
        return self.desk.type(f'psql "$PRICES_URL" -Atc "{query}"').split()

    def upload(self, name, file="fruit.zip"):
        assert "waiting" in self.n1.type(f"curl -fsS --upload-file {file} localhost:8000/uploads/{name}")

    def wait_for_job(self, name):
        until(lambda: self.sql(f"SELECT state FROM uploads WHERE name = '{name}'") == ["done"], 180, period_s=1)

    def scratch(self):
        return set(self.site.path("n1", "/var/scratch").glob("[!.]*"))

    def resources(self, prefix):
        return json.loads(self.desk.type(f"garbagetruck resource list --prefix {prefix} -o json"))["resources"]

    def has_result(self, name, expected):
        """Whether the upload's result has this content, both in its file and in the bucket."""
        (url,) = self.sql(f"SELECT url FROM uploads WHERE name = '{name}' AND state = 'done'")
        body = f"s3.get_object(Bucket='prices', Key='{url.removeprefix('s3://prices/')}')['Body'].read()"
        file = self.site.folder / f"uploads/results/{name}.jsonl"
        found = {s3(self.site, f"crc32({body})"), str(zlib.crc32(file.read_bytes()))}
        return found == {str(zlib.crc32(expected.encode()))}


def waits_for_the_long_grace(resource):
    return resource["state"] == "orphaned" and resource["due_ms"] - resource["orphaned_ms"] >= LONG_GRACE_MS


def kill_a_job(reader):
    """Its scratch stays. That of the run which finishes the job goes within half a minute."""
    with zipfile.ZipFile(reader.site.path("n1", "/home/ann/large.zip"), "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("large.csv", "apples,120\npears,95\n" * LARGE_REPEATS)
    until(lambda: not reader.scratch(), SCRATCH_S_MAX)
    reader.upload("large", "large.zip")
    until(lambda: any(each.is_file() and each.stat().st_size for each in reader.scratch()))
    reader.n1.type("sudo systemctl kill --signal KILL prices@worker")
    killed_s, left = time.monotonic(), reader.scratch()
    assert (len(left), reader.sql("SELECT state FROM uploads WHERE name = 'large'")) == (2, ["waiting"])

    until(lambda: reader.scratch() > left, 120)
    reader.wait_for_job("large")
    until(lambda: reader.scratch() == left, SCRATCH_S_MAX)
    assert time.monotonic() - killed_s > SCRATCH_S_MAX
    known = until(lambda: len(found := reader.resources("/var/scratch/")) == len(left) and found)
    assert {each["resource"] for each in known} == {f"/var/scratch/{each.name}" for each in left}
    assert all(map(waits_for_the_long_grace, known))
    assert reader.has_result("large", RESULT * LARGE_REPEATS)


def kill_an_import(reader):
    """Its rows stay for the long grace, where no reader sees them."""
    reader.n1.type("prices import /srv/uploads/results/large.jsonl &")
    until(lambda: reader.sql("SELECT count(*) > 100 FROM prices") == ["t"], period_s=1)
    reader.n1.type("sudo kill -9 $(pgrep --uid prices-admin); wait")
    until(lambda: [*map(waits_for_the_long_grace, reader.resources("imports/"))] == [True, True], 120, period_s=1)
    assert reader.sql("SELECT finished FROM imports ORDER BY 1") == ["f", "t"]
    assert reader.sql("TABLE finished_prices") == ROWS


def finish_a_job_without_its_ticket(reader):
    """The page promises this for an upload that the pause has saved."""
    reader.n1.type("sudo systemctl stop prices@worker")
    reader.upload("saved")
    reader.desk.type("garbagetruck lease list -o name | xargs garbagetruck lease release --reason again")
    assert [each["state"] for each in reader.resources("/srv/uploads/saved")] == ["orphaned"]
    reader.n1.type("sudo systemctl start prices@worker")
    reader.wait_for_job("saved")


def test_the_page_works_as_printed(site):
    with terminal(site, "desk") as desk, terminal(site, "n1") as n1:
        desk.type(GIVEN)
        n1.type("CHECKOUT=/opt/checkout")
        reader = ServiceReader(site, desk, n1)
        reader.read_up_to("Recover from a mistake")
        assert (site.desk / "prices/results/monday.jsonl").read_text() == RESULT
        assert reader.has_result("monday", RESULT)
        pids = "$(systemctl show --value -p MainPID garbagetruck prices@api prices@worker)"
        users = n1.type(f"for pid in {pids}; do ps -o user:20= $pid; done")
        assert users.split() == ["garbagetruck", "prices-api", "prices-worker"]
        for secret in ("node.key", "prices.dsn", "s3.secret"):
            assert "Permission denied" in site.refusal(f"cat /etc/garbagetruck/{secret}", "n1", "prices-worker")
        kill_a_job(reader)
        kill_an_import(reader)

        reader.read_up_to("Stop the damage")
        assert list(site.folder.glob("uploads/tuesday-*")) == []
        # The operator has lowered the grace, so all that waited for it has fallen due.
        until(lambda: not reader.resources("imports/") and not reader.scratch(), period_s=1)
        assert (reader.sql("SELECT finished FROM imports"), reader.sql("SELECT count(*) FROM prices")) == (["t"], ["2"])
        reader.read_up_to("Restore the upload")
        finish_a_job_without_its_ticket(reader)
        reader.read_up_to("Next")

        assert reader.unread == []
        assert all(reader.has_result(name, RESULT) for name in ("monday", "tuesday", "saved"))
        assert reader.sql("TABLE finished_prices") == ROWS
        until(lambda: not reader.scratch(), SCRATCH_S_MAX)
        tracked = {each["resource"]: each for each in reader.resources("/srv/uploads/")}
        for file in site.folder.glob("uploads/*.zip"):
            assert waits_for_the_long_grace(tracked[f"/srv/uploads/{file.name}"]), "nothing stays for ever"

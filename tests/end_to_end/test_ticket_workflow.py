"""Temporary objects on MinIO, under TLS and three grants: the paper's workflow, and the calls one by one."""

import os
import signal
import subprocess
import sys

import pytest

from garbagetruck import Gone
from garbagetruck.client import CleanupSettings, InvalidArgument, PermissionDenied, TargetOverlaps
from garbagetruck.client.connection.connection import Connection
from tests.end_to_end.ticket_workflow.deployment import deployed
from tests.end_to_end.ticket_workflow.harness import QUEUES, STEPS, Workflow

pytestmark = pytest.mark.long

UPLOADS = "s3://media/uploads/"
KEEP_WHEN_TOLD = """
import sys, garbagetruck
with garbagetruck.use(sys.argv[1], ttl=3) as upload:
    print(upload, flush=True)
    input()
    upload.keep()
    upload.end_ticket()
"""


@pytest.fixture(scope="module")
def _deployment(tmp_path_factory):
    with deployed(tmp_path_factory.mktemp("deployment")) as deployment:
        yield deployment


@pytest.fixture
def site(_deployment):
    """With an empty bucket. Nothing may be tracked afterwards."""
    _deployment.empty()
    yield _deployment
    assert _deployment.settle() == []


@pytest.fixture
def sender(site):
    with site.connect("upload") as truck:
        yield truck


@pytest.fixture
def receiver(site):
    with site.connect("index") as truck:
        yield truck


# -- The workflow ------------------------------------------------------------------------------------------------------


def test_workflow_survives_kills_and_duplicates(site, tmp_path, node_project):
    workflow = Workflow(site, tmp_path, node_project)
    pictures = {f"picture-{number}": f"pixels {number}" for number in range(max(map(len, STEPS.values())) + 1)}
    for each in pictures.items():
        workflow.request(*each)

    for service in QUEUES:
        workflow.kill_at_each_step(service)
        site.settle()  # the dead have lost their leases, and only tickets protect what is still needed
        workflow.deliver_twice(service)
        workflow.drain(service)
        site.settle()

    assert site.settle() == []
    assert {each.stem for each in workflow.messages("upload", "acknowledged")} == pictures.keys()
    rows = workflow.rows()
    assert {name: original.decode() for name, original, _ in rows} == pictures
    thumbnails = {key: b"small " + original for _, original, key in rows}
    assert site.objects() == thumbnails
    finished = set()
    for message, step in workflow.journal():
        assert step != "gone" or message in finished, "an object went before its message was dealt with"
        if step in ("send", "row"):
            finished.add(message)

    for service in ("processing", "index"):  # and twice more, after the originals went
        workflow.deliver_twice(service)
        count, before = len(workflow.messages(service, "ready")), len(workflow.journal())
        workflow.drain(service)
        assert sorted(step for _, step in workflow.journal()[before:]) == ["acknowledgement"] * count + ["gone"] * count
    assert (workflow.rows(), site.objects()) == (rows, thumbnails)


# -- The calls ---------------------------------------------------------------------------------------------------------


def ticket_for_new_object(site, sender):
    with sender.temp_file(UPLOADS) as upload:
        site.write(upload.key)
        return upload, upload.hand_over("7d")


def test_only_a_ticket_opens_another_grants_object(site, sender, receiver):
    upload, ticket = ticket_for_new_object(site, sender)
    with pytest.raises(PermissionDenied, match="without a ticket"), receiver.use(str(upload)):
        pass
    with pytest.raises(PermissionDenied, match=r"you may use: s3://media/index/$"), receiver.temp_file(UPLOADS):
        pass
    with receiver.use(ticket) as taken:
        assert (taken.bucket, taken.key) == ("media", upload.key)
        taken.end_ticket()

    assert (site.settle(), site.objects()) == ([], {})
    with pytest.raises(Gone), receiver.use(ticket):
        pass
    with pytest.raises(Gone), sender.use(str(upload)):
        pass


def test_use_of_an_object_protects_its_prefix(site, sender):
    with sender.temp_dir(UPLOADS) as work:
        assert work.key.startswith("uploads/")
        assert work.key.endswith("/")
        keys = {f"{work.key}a.jpg", f"{work.key}more/b.jpg"}
        for key in keys:
            site.write(key)
        with pytest.raises(TargetOverlaps), sender.temp_file(str(work)):
            pass
        part = sender.use(f"{work}more/b.jpg").__enter__()
    try:
        assert [each.id for each in site.admin.list_leases(resource=work.lease.resource)] == [part.lease.id]
        assert site.objects().keys() == keys
        with pytest.raises(InvalidArgument, match="part of a leased folder"):
            part.keep()
    finally:
        part.__exit__(None, None, None)

    assert (site.settle(), site.objects()) == ([], {})
    for url in (str(work), str(part)):
        with pytest.raises(Gone), sender.use(url):
            pass


def test_permanent_objects_are_used_without_a_lease(site, sender, receiver):
    with sender.temp_file(UPLOADS) as kept, sender.temp_dir(UPLOADS) as album:
        keys = {kept.key, f"{album.key}a.jpg", "uploads/untracked.jpg", "archive/outside.jpg"}
        for key in keys:
            site.write(key)
        kept.keep()
        album.keep()
    for key in (*keys, album.key):
        with receiver.use(f"s3://media/{key}") as used:
            assert (used.key, used.lease) == (key, None)
    with receiver.use(missing := f"{UPLOADS}never-written.jpg"):  # its grant may not ask the bucket
        pass
    with pytest.raises(Gone), sender.use(missing):
        pass

    assert (site.settle(), site.objects().keys()) == ([], keys)


def test_a_block_makes_two_calls(site, sender, monkeypatch):
    call, requests = Connection.call, []

    def noting(connection, select, request, **options):
        requests.append(request.DESCRIPTOR.name)
        return call(connection, select, request, **options)

    with sender.temp_file(UPLOADS):  # the first finds the folder, and opens the session
        pass
    monkeypatch.setattr(Connection, "call", noting)
    for _ in range(3):
        with sender.temp_file(UPLOADS):
            pass

    assert requests == ["AcquireRequest", "ReleaseRequest"] * 3


def test_paused_receiver_takes_its_lease_back_by_the_ticket(site, sender, request):
    site.admin.namespaces.set(cleanup=CleanupSettings(silence_wait_ms=0))
    request.addfinalizer(lambda: site.admin.namespaces.set(cleanup=CleanupSettings(silence_wait_ms=3_600_000)))
    upload, ticket = ticket_for_new_object(site, sender)
    command, variables = [sys.executable, "-c", KEEP_WHEN_TOLD, ticket], os.environ | site.variables("index")
    with subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == f"{upload}\n"
            process.send_signal(signal.SIGSTOP)
            assert site.settle() == [upload.lease.resource]
            process.send_signal(signal.SIGCONT)
            process.communicate("\n", timeout=60)
        finally:
            process.kill()

    assert process.returncode == 0
    assert (site.settle(), site.objects().keys()) == ([], {upload.key})

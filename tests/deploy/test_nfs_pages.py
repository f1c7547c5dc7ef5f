"""One machine's root moves to NFS, the cluster grows to three, and the root moves to another export."""

import re

import pytest

from tests.architecture.checkout import ROOT as CHECKOUT
from tests.cluster_fixtures.pages import blocks
from tests.deploy.nfs.guest import booted
from tests.deploy.nfs.site import ADVISED, NODES, PATIENT_RAFT, ROOT, USER, Site
from tests.programs import program

pytestmark = [pytest.mark.long, pytest.mark.deploy, pytest.mark.timeout(2_400)]

PRODUCTION, MOVING = "docs/manual/production.md", "docs/operations/moving-a-root.md"


@pytest.fixture(params=["4.2", "3"])
def site(request, tmp_path):
    program("rsync")
    with booted(tmp_path) as guest:
        site = Site(guest, request.param)
        try:
            yield site
        finally:
            site.print_logs()


def move(site, disk, hosts):
    for host in hosts:
        site.mount(host, ADVISED, disk, "/mnt/uploads")
    code, said = site.attempt(blocks(MOVING)[0].commands[0], "n1")
    assert (code != 0, "Permission denied" in said) == (True, True), "the page has to mention root_squash"
    site.export("no_root_squash")
    site.type(re.search("`(echo 2 .*?)`", (CHECKOUT / MOVING).read_text())[1], "n1")
    site.follow(MOVING, "Copy while everything runs", ["n1"])
    site.follow(MOVING, "Stop the writes", hosts)
    site.follow(MOVING, "Copy the rest", ["n1"])
    site.follow(MOVING, "Switch", hosts)
    site.follow(MOVING, "Retire the old copy", ["n1"])
    site.export()
    for host in hosts:
        site.type("umount /mnt/uploads", host)


def test_i1_a_root_moves_to_nfs_and_one_machine_grows_to_three(site):
    site.type(f"mount -t tmpfs -o mode=755 tmpfs {ROOT}", "n1")
    site.follow(PRODUCTION, "Create the cluster", part=slice(1))
    site.type(f"echo '{PATIENT_RAFT}segment_bytes = 1048576\nfree_bytes_alarm = 0' >> production/cluster.toml")
    site.follow(PRODUCTION, "Create the cluster", part=slice(1, 3))
    site.type("garbagetruck namespace set default --grace-min 0")
    service = site.program("n1")
    held, kept, trashed, ticket = service("""
        held = stack.enter_context(gt.temp_dir())
        (held / "data").write_text("in use")
        with gt.temp_file() as kept, gt.temp_file() as trashed, gt.temp_file() as upload:
            for each in (kept, trashed, upload):
                each.path.write_text(each.path.name)
            kept.keep()
            ticket = upload.hand_over("1d")
        held.path, kept.path, trashed.path, ticket
    """)
    site.until(lambda: not service("trashed.path.exists()"))

    move(site, "second", ["n1"])
    site.follow(PRODUCTION, "Grow to three", part=slice(1))
    site.mount("n2", "", "second", ROOT)
    assert "lookupcache=positive" in site.attempt("sh production/send --join n2.example.com")[1]
    site.type(f"umount {ROOT}", "n2")
    for node in NODES[1:]:
        site.mount(node, ADVISED, "second", ROOT)
    site.follow(PRODUCTION, "Grow to three", part=slice(1, None))
    assert re.search("voters: 3 of 3", site.until_warned("safe to stop one"))
    move(site, "first", NODES)

    site.type("garbagetruck leader transfer --to n2.example.com")
    receive = f"with gt.use({ticket!r}) as file: assert file.path.read_text(); file.end_ticket()\nfile.path"
    upload = site.program("n3")(receive)
    site.until_gone(upload)
    site.type(f"garbagetruck trash restore {trashed} --root {ROOT}", "n3", USER)
    assert [f"{ROOT}/{site.on_server(each)}" for each in (kept, trashed)] == [kept, trashed]
    assert (site.on_server(f"{held}/data"), service("held.lease.lost.is_set()")) == ("in use", False)
    service("stack.close()")
    site.until_gone(held)
    site.until_healthy()

"""The Compose page works as written, and no holder notices a restart, a new node or a replacement."""

from contextlib import closing

import pytest

from tests.deploy.files import session_program
from tests.deploy.holders import changed_grace, load, replacing
from tests.deploy.stand_ins import Compose, HandMadeCompose

pytestmark = pytest.mark.long


def assert_session_program_runs(site):
    program = session_program().replace("garbagetruck-data/files", "/srv/uploads")
    before = set(site.uploads.iterdir())
    site.type(f"GARBAGETRUCK_TOKEN_FILE={site.operator}/app.token python <<'END'\n{program}END")
    (written,) = set(site.uploads.iterdir()) - before
    assert str(written) in site.type("garbagetruck resource list -o json")


def test_one_container_grows_to_three(tmp_path):
    with closing(Compose(tmp_path)) as site:
        assert f"\n{site.uploads}/gt" in site.follow("Create the cluster")
        assert_session_program_runs(site)
        with changed_grace(site), load(site):
            site.type("docker compose up --wait --force-recreate n1")
            site.follow("Grow to three")
            for node in site.founders:
                site.follow("Restart or upgrade", n1=node)
            with replacing(site, site.address("n1"), among=3):
                site.follow("Replace a node", n3="n1")
        assert (site.stopped, site.unread()) == (["n1", "n1", "n2", "n3", "n1"], set())


def test_hand_made_files_go_on_working(tmp_path):
    with closing(HandMadeCompose(tmp_path)) as site:
        site.follow("Found the cluster, once")
        assert_session_program_runs(site)
        with changed_grace(site), load(site):
            site.follow("Restart or upgrade")
            with replacing(site, "n3", among=3):
                site.follow("Replace a node")
        assert (site.stopped, site.unread()) == (["n1", "n2", "n3", "n3"], set())

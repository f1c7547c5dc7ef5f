"""The Compose page works as printed on a real Docker engine.

No holder notices a restart, a new node or a replacement, and a restore brings the leases back.
"""

import json
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.deploy.files import session_program
from tests.deploy.holders import changed_grace, replacing, voters
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.deploy, pytest.mark.sandbox, pytest.mark.timeout(1_800)]

PAGE = "docs/operations/deploy/compose.md"
BY_HAND = "tests/deploy/compose_by_hand.md"
COMPOSE = ("docker", "compose", "--project-name=garbagetruck")
ENDPOINTS = "localhost:7601,localhost:7602,localhost:7603"
OTHER_SERVICE = """
services:
  app:
    image: garbagetruck:VERSION
    user: ${OWNER}
    env_file: truck/n1/app.env
    volumes: ["./uploads:${UPLOADS}", "./truck/n1/api-ca.pem:/etc/garbagetruck/api-ca.pem"]
"""


@pytest.fixture
def desk(sandbox):
    with sandbox.desk() as opened:
        yield opened
    print(sandbox.run(*COMPOSE, "logs", "--tail=30", check=False))
    sandbox.run(*COMPOSE, "down", "--volumes", "--timeout=0")


def as_application(sandbox, desk, secrets):
    """The words before a command that has the application's token. It runs as root, to write anybody's `uploads`."""
    return [
        *sandbox.entering(),
        "env",
        f"--chdir={desk.inside}",
        f"GARBAGETRUCK_ENDPOINTS={ENDPOINTS}",
        f"GARBAGETRUCK_TLS_AUTHORITY={secrets}/tls/api-ca.pem",
        f"GARBAGETRUCK_TOKEN_FILE={secrets}/app.token",
    ]


def assert_session_program_runs(desk, application, root):
    """`root` is the folder `uploads`, as the nodes see it."""
    before = set(desk.folder.glob("uploads/*"))
    program = session_program().replace("garbagetruck-data/files", "uploads")
    subprocess.run([*application, "python", "-c", program], check=True)
    (written,) = set(desk.folder.glob("uploads/*")) - before
    assert f"{root}/{written.name}" in desk.type("garbagetruck resource list -o json")


@contextmanager
def load(desk, application, root):
    """Holders work during the block, and must lose nothing. The files whose leases ran out must be in the trash."""
    command = [*application, "python", "/sandbox/load.py", "uploads"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holders:
        assert holders.stdout.readline() == "running\n"
        try:
            yield
        finally:
            expired = holders.communicate()[0].split()
    assert holders.returncode == 0, "the holders have failed: see the standard error"
    trashed = desk.type(f"docker compose exec -T n1 garbagetruck trash list --root {root} -o name").split()
    assert set(expired) <= set(trashed)
    print(f"{len(expired)} leases were kept, and as many ran out on time")


@contextmanager
def stopping_only(desk, *nodes):
    """These nodes stop during the block, in this order. A node that ends by itself, or needs SIGKILL, fails it."""
    filters = "--filter event=die --filter label=com.docker.compose.oneoff=False"
    desk.type(f"docker events --since $(date +%s.%N) {filters} --format json > ~/stops &")
    yield

    def stops():
        lines = (desk.folder.parent / "stops").read_text().split("\n")[:-1]
        events = [json.loads(line)["Actor"]["Attributes"] for line in lines]
        return [(each["com.docker.compose.service"], each["exitCode"]) for each in events]

    until(lambda: len(stops()) >= len(nodes))
    assert stops() == [(node, "0") for node in nodes]


def test_one_container_grows_to_three_and_is_restored(sandbox, desk):
    root = f"{desk.inside}/uploads"
    application = as_application(sandbox, desk, "truck")
    with stopping_only(desk, "n1", "n1", "n2", "n3", "n1"):
        assert f"\n{root}/gt" in desk.follow(PAGE, "Create the cluster")
        assert_session_program_runs(desk, application, root)
        with changed_grace(desk), load(desk, application, root):
            desk.type("docker compose up --wait --force-recreate n1")
            desk.follow(PAGE, "Grow to three")
            for node in ("n1", "n2", "n3"):
                desk.follow(PAGE, "Restart or upgrade", replace={"n1": node})
            with replacing(desk, "n1", among=3):
                desk.follow(PAGE, "Replace a node", replace={"n3": "n1"})

    lease = lease_file(desk, "needed")
    desk.follow(PAGE, "Restore")
    assert set(voters(desk)) == {"n1", "n2", "n3"}
    assert_restored(desk, lease, "needed")
    assert desk.unread(PAGE) == set()


def lease_file(desk, name):
    """Create a file in `uploads`, and return the id of a lease on it."""
    desk.type(f"touch uploads/{name}")
    return desk.type(f"garbagetruck lease acquire {name} --ttl 1h --cleanup file:path={name} -o name").strip()


def assert_restored(desk, lease, name):
    """The lease and its file are there, and new temporary files are deleted again."""
    assert lease in desk.type("garbagetruck lease list -o name").split()
    desk.type("garbagetruck namespace set default --grace-min 1s")
    printed = desk.type("garbagetruck run --token-file truck/app.token -- mktemp")
    temporary = desk.folder / Path(printed.strip()).relative_to(desk.inside)
    until(lambda: not temporary.exists())
    assert (desk.folder / "uploads" / name).exists()


def test_remaining_data_folder_is_restored(desk):
    desk.follow(PAGE, "Create the cluster")
    desk.follow(PAGE, "Grow to three")
    lease = lease_file(desk, "needed")
    desk.follow(PAGE, "Restore", part=slice(1, None), replace={"$PWD/truck.snapshot": "$PWD/data-old/n2"})
    assert_restored(desk, lease, "needed")


def test_only_node_is_restored_from_copies_as_on_a_new_host(desk):
    desk.follow(PAGE, "Create the cluster")
    lease = lease_file(desk, "needed")
    desk.follow(PAGE, "Restore", part=slice(1))
    desk.type("docker compose down && mkdir ~/lost && mv .env * ~/lost")
    desk.type("cp --archive ~/lost/{compose.yaml,.env,truck,truck.snapshot,uploads} .")
    desk.follow(PAGE, "Restore", part=slice(1, 3), replace={"$ mv -T data data-old\n": ""})
    desk.follow(PAGE, "Restore", part=slice(4, None))
    assert_restored(desk, lease, "needed")


def test_another_service_uses_the_cluster(sandbox, desk):
    desk.follow(PAGE, "Create the cluster")
    (desk.folder / "app.yaml").write_text(OTHER_SERVICE.replace("VERSION", sandbox.version))
    output = desk.type("docker compose --file compose.yaml --file app.yaml run --rm app run -- mktemp")
    assert f"{desk.inside}/uploads/gt" in output


def test_hand_made_files_work(sandbox, desk):
    """The desk has no sudo."""
    founding = "Found the cluster, once"
    desk.follow(BY_HAND, founding, part=slice(1), replace={"$ sudo chown -R 10001 secrets uploads\n": ""})
    sandbox.run("chown", "-R", "10001", f"{desk.inside}/secrets", f"{desk.inside}/uploads")
    application = as_application(sandbox, desk, ".")
    with stopping_only(desk, "n1", "n2", "n3", "n3"):
        desk.follow(BY_HAND, founding, part=slice(1, None))
        assert_session_program_runs(desk, application, "/srv/uploads")
        with changed_grace(desk), load(desk, application, "/srv/uploads"):
            desk.follow(BY_HAND, "Restart or upgrade")
            with replacing(desk, "n3", among=3):
                desk.follow(BY_HAND, "Replace a node")
    assert desk.unread(BY_HAND) == set()

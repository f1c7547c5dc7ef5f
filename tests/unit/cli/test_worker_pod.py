"""The DaemonSet's preparing steps take only an unused folder, and name its host after the node."""

import os

import pytest

from garbagetruck.base.hosts import HOST_FILE, ensure_host_id, host_id
from garbagetruck.cli.processes.worker_pod import main
from tests.support.users import needs_root


@pytest.fixture
def root(tmp_path):
    (folder := tmp_path / "scratch").mkdir()
    folder.chmod(0o755)
    return folder


def owner(path):
    return path.stat().st_uid, path.stat().st_gid


@needs_root
def test_new_disk_is_given_to_the_user(root):
    (root / "lost+found").mkdir(0o700)
    main(["give", str(root), "1000:33"])
    assert (owner(root), owner(root / "lost+found")) == ((1000, 33), (0, 0))


@needs_root
@pytest.mark.parametrize(
    "use",
    [lambda root: (root / ".data").touch(), lambda root: os.chown(root, 7, 7), lambda root: root.chmod(0o1777)],
    ids=["has a file", "of another user", "shared"],
)
def test_folder_of_somebody_else_stays_theirs(root, use, capsys):
    use(root)
    before = owner(root)
    main(["give", str(root), "1000:1000"])
    assert owner(root) == before
    assert "was not changed" in capsys.readouterr().err


def test_new_host_is_named_after_its_node(root):
    main(["name", str(root), "scratch", "ip-10-0-0-1.ec2.internal"])
    assert host_id(root).startswith("ip-10-0-0-1-ec2-internal-")


def test_existing_id_stays(root):
    before = ensure_host_id(root)
    main(["name", str(root), "scratch", "k1"])
    assert host_id(root) == before


def test_folder_that_a_worker_would_refuse_gets_no_id(root):
    ensure_host_id(root.parent)
    with pytest.raises(SystemExit, match="Error"):
        main(["name", str(root), "scratch", "k1"])
    assert not (root / HOST_FILE).exists()

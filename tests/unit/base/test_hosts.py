"""A host's id is drawn once, stored in its root, and read by everybody else."""

import shutil
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from garbagetruck.base.hosts import (
    BOOT_ID,
    HOST_FILE,
    HOST_FORM,
    HostError,
    ensure_host_id,
    fingerprint_root_folder,
    get_holder_hostname,
    host_id,
    make_label_from_node_name,
)

ID = "web-3-0123456789abcdef"


def test_an_id_is_drawn_once_and_readable_for_all(tmp_path):
    drawn = ensure_host_id(tmp_path)
    assert ensure_host_id(tmp_path) == host_id(str(tmp_path)) == drawn
    (file,) = tmp_path.iterdir()
    assert (file.name, stat.S_IMODE(file.stat().st_mode)) == (HOST_FILE, 0o644)


def test_workers_that_start_together_agree(tmp_path):
    with ThreadPoolExecutor(8) as threads:
        assert set(threads.map(ensure_host_id, [tmp_path] * 8)) == {host_id(tmp_path)}


def test_a_wiped_root_gets_another_id(tmp_path):
    before = ensure_host_id(tmp_path)
    (tmp_path / HOST_FILE).unlink()
    assert ensure_host_id(tmp_path) != before


@pytest.mark.parametrize(
    ("name", "prefix"), [("Web_3.example.org", "web-3"), ("", "host"), ("ü", "host"), ("a" * 63, "a" * 40)]
)
def test_any_host_name_gives_an_id(tmp_path, monkeypatch, name, prefix):
    monkeypatch.setattr("socket.gethostname", lambda: name)
    drawn = ensure_host_id(tmp_path)
    assert HOST_FORM.fullmatch(drawn)
    assert drawn.rpartition("-")[0] == prefix


@pytest.mark.parametrize("name", ["localhost", "LocalHost", "localhost.localdomain", "localhost6", "", "(none)"])
def test_nameless_host_adds_its_boot_and_namespace_to_holders(monkeypatch, name):
    monkeypatch.setattr("socket.gethostname", lambda: name)
    boot, namespace = Path(BOOT_ID).read_text().strip(), Path("/proc/self/ns/uts").readlink().name[5:-1]
    assert get_holder_hostname() == f"{name or 'localhost'}.{boot}.{namespace}"


@pytest.mark.parametrize("name", ["web-1", "localhost-2", "web.localhost"])
def test_named_host_keeps_its_holders(monkeypatch, name):
    monkeypatch.setattr("socket.gethostname", lambda: name)
    assert get_holder_hostname() == name


def test_reading_draws_no_id(tmp_path):
    with pytest.raises(HostError, match="start that worker once"):
        host_id(tmp_path)
    assert not list(tmp_path.iterdir())


def test_a_missing_root_is_not_created(tmp_path):
    with pytest.raises(HostError, match="create the folder"):
        ensure_host_id(tmp_path / "unmounted")
    assert not list(tmp_path.iterdir())


def test_byte_order_mark_and_crlf_are_ignored(tmp_path):
    (tmp_path / HOST_FILE).write_bytes(f"\ufeff{ID}\r\n".encode())
    assert host_id(tmp_path) == ID


@pytest.mark.parametrize("content", [b"", b"web-3", b"\xff" * 1_000], ids=["empty", "name", "binary"])
def test_a_damaged_id_is_reported_and_not_replaced(tmp_path, content):
    (tmp_path / HOST_FILE).write_bytes(content)
    with pytest.raises(HostError, match="holds no host id"):
        ensure_host_id(tmp_path)
    assert (tmp_path / HOST_FILE).read_bytes() == content


def test_an_unreadable_id_is_reported(tmp_path):
    (tmp_path / HOST_FILE).mkdir()
    with pytest.raises(HostError, match="cannot be read"):
        host_id(tmp_path)


def test_a_copy_of_a_root_is_another_machine(tmp_path):
    (tmp_path / "root").mkdir()
    shutil.copytree(tmp_path / "root", tmp_path / "copy")
    (tmp_path / "link").symlink_to("root")
    assert (
        fingerprint_root_folder(tmp_path / "root")
        == fingerprint_root_folder(tmp_path / "link")
        != fingerprint_root_folder(tmp_path / "copy")
    )


def test_another_boot_is_another_machine(tmp_path, monkeypatch):
    monkeypatch.setattr("garbagetruck.base.hosts.BOOT_ID", tmp_path / "boot")
    without = fingerprint_root_folder(tmp_path)
    (tmp_path / "boot").write_text("1\n")
    first = fingerprint_root_folder(tmp_path)
    (tmp_path / "boot").write_text("2\n")
    assert len({without, first, fingerprint_root_folder(tmp_path)}) == 3


@pytest.mark.parametrize(
    ("node", "label"),
    [
        ("k1", "k1"),
        ("ip-10-0-0-1.ec2.internal", "ip-10-0-0-1-ec2-internal-f8d80228"),
        ("a" * 253, "a" * 31 + "-32859a3a"),
    ],
    ids=["plain", "dots", "long"],
)
def test_label_of_a_node_never_changes(tmp_path, node, label):
    """The command line must find the ids that an earlier version has stored."""
    assert make_label_from_node_name(node) == label
    assert ensure_host_id(tmp_path, label).startswith(f"{label}-")

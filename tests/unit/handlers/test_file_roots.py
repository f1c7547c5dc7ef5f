"""Which folders are no roots: those that wait for their disk, and those that confuse names."""

import unicodedata
from collections.abc import Callable
from pathlib import Path

import pytest

from garbagetruck.cluster.handlers.file.handler import RootTable
from garbagetruck.cluster.handlers.file.rehearsal import spelling_problem
from garbagetruck.cluster.handlers.file.roots import find_root_problem
from garbagetruck.cluster.handlers.settings import HandlerSettingsError


@pytest.mark.parametrize("place", ["", "below"])
def test_i4_root_on_unmounted_disk_is_refused(tmp_path: Path, place: str) -> None:
    """It is empty, and everything in it would pass for gone."""
    point, fstab = tmp_path / "my disk", tmp_path / "fstab"
    root = point / place
    root.mkdir(parents=True)
    fstab.write_text(
        f"# disks\n\n/dev/sda1 / ext4 defaults 0 1\n/dev/sda2 none swap sw 0 0\n/dev/sdb1 {tmp_path}/my xfs\n"
    )
    assert find_root_problem(str(root), str(fstab)) is None
    with fstab.open("a") as file:
        file.write(f"/dev/sdc1 {tmp_path}/my\\040disk/ xfs defaults 0 2\n")
    assert "where nothing is mounted" in find_root_problem(str(root), str(fstab)).text
    mounts = tmp_path / "mounts"
    mounts.write_text(
        f"36 35 8:1 / / rw - ext4 /dev/sda1 rw\n98 36 8:1 /srv {tmp_path}/my\\040disk rw - ext4 /dev/sda1 rw\n"
    )
    assert find_root_problem(str(root), str(fstab), str(mounts)) is None, (
        "also a folder that is mounted from the same disk"
    )


@pytest.mark.parametrize(("mounted", "is_fine"), [("mnt/data", True), ("mnt/data/uploads", True), ("mnt/other", False)])
def test_root_on_own_disk_ignores_unmounted_parent(tmp_path: Path, mounted: str, is_fine: bool) -> None:
    """Cloud images leave a line for `/mnt` behind, also on machines that have no such disk."""
    root, fstab, mounts = tmp_path / "mnt/data/uploads", tmp_path / "fstab", tmp_path / "mounts"
    root.mkdir(parents=True)
    fstab.write_text(f"/dev/sdb1 {tmp_path}/mnt auto defaults,nofail 0 2\n")
    mounts.write_text(
        f"36 35 8:1 / / rw - ext4 /dev/sda1 rw\n98 36 8:33 / {tmp_path}/{mounted} rw - ext4 /dev/sdc1 rw\n"
    )
    assert (find_root_problem(str(root), str(fstab), str(mounts)) is None) is is_fine


def test_missing_fstab_is_accepted(tmp_path: Path) -> None:
    assert find_root_problem(str(tmp_path), str(tmp_path / "absent")) is None


@pytest.mark.parametrize("fold", [str.lower, lambda name: unicodedata.normalize("NFC", name)])
def test_i1_name_folding_root_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fold: Callable[[str], str]
) -> None:
    def exists(path: Path) -> bool:
        return any(fold(path.name) == fold(each.name) for each in path.parent.iterdir())

    monkeypatch.setattr("os.path.lexists", exists)
    assert "one file would have two targets" in (spelling_problem(str(tmp_path)) or "")
    assert list(tmp_path.iterdir()) == []


def test_name_folding_probe_leaves_no_files(tmp_path: Path) -> None:
    assert spelling_problem(str(tmp_path)) is None
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("second", ["images", "uploads"])
def test_i1_root_mounted_twice_is_refused(second: str) -> None:
    """As when it is mounted twice: a file in it would have two targets."""
    table = RootTable()
    table.register_identities("images", {"/srv/a": (8, 2)})
    twice = {"/srv/b": (8, 2)} if second == "uploads" else {"/srv/a": (8, 2), "/srv/b": (8, 2)}
    with pytest.raises(HandlerSettingsError) as caught:
        table.register_identities(second, twice)
    assert (caught.value.handler, caught.value.option) == (second, "roots")


def test_two_handlers_may_share_root() -> None:
    table = RootTable()
    table.register_identities("images", {"/srv/a": (8, 2), "/srv/b": (8, 3)})
    table.register_identities("uploads", {"/srv/a": (8, 2)})

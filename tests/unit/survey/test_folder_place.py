"""A folder is listed whole, or the listing fails."""

import errno
import os
import tracemalloc
from contextlib import contextmanager

import psutil
import pytest

from garbagetruck.base.mounts import Mount
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.places import folder
from garbagetruck.survey.places.folder import OPEN_FOLDERS_MAX, FolderPlace
from garbagetruck.survey.rules.files import Files


def plant(root, *paths):
    for path in paths:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text("abc")
    return FolderPlace(str(root))


def listed(place):
    return sorted(each.path for each in Files(place.list_files()))


def skipped(place):
    return {each.name: each.why for each in place.skipped}


def fail_to_open(monkeypatch, name, number):
    real = os.open

    def opening(path, *more, **keys):
        if path == name:
            raise OSError(number, os.strerror(number))
        return real(path, *more, **keys)

    monkeypatch.setattr(os, "open", opening)


def test_any_name_is_listed_but_our_own(tmp_path):
    names = ["a\nb", "a.garbagetruck-x", "deep/er/é", os.fsdecode(b"\xff/\xe9.jpg")]
    place = plant(tmp_path, *names, ".garbagetruck-trash/a", "deep/.garbagetruck-x")
    assert (listed(place), place.skipped) == (names, [])


def test_version_follows_the_modification_time(tmp_path):
    place = plant(tmp_path, "a")
    versions = set()
    for modified_s in (1, 2, 1 << 34):
        os.utime(tmp_path / "a", (0, modified_s))
        (file,) = Files(place.list_files())
        status = (tmp_path / "a").stat()
        assert (file.size, file.modified_s) == (3, status.st_mtime)
        assert file.changed_s == max(status.st_mtime, status.st_ctime)
        versions.add(file.version)
    assert len(versions) == 3


def test_links_and_mounts_are_not_followed(tmp_path, monkeypatch):
    place = plant(tmp_path, "a/file", "bound/file")
    (tmp_path / "link").symlink_to("a")
    os.mkfifo(tmp_path / "pipe")
    monkeypatch.setattr(folder, "read_mounts", lambda: [Mount("1", "8:1", "/a", f"{place.real}/bound", "ext4", "")])
    assert listed(place) == ["a/file"]
    assert skipped(place) == {"link": "a symbolic link", "pipe": "a special file", "bound/": "a mount point"}


def test_links_outside_the_prefix_lead_to_its_files(tmp_path):
    plant(tmp_path, "up/a", "up/album/b", "up/lost", "upper/c", "other/d")
    (tmp_path / "other/one").symlink_to("../up/a")
    (tmp_path / "up/latest").symlink_to("album")
    (tmp_path / "broken").symlink_to("nothing")
    place = FolderPlace(str(tmp_path), "up/")
    assert listed(place) == ["up/a", "up/album/b", "up/lost"]
    assert (place.list_linked(), list(skipped(place))) == ({"up/a", "up/album"}, ["up/latest"])


def test_tree_may_be_deeper_than_any_path(tmp_path):
    name = "d" * 100
    depth = 4 * OPEN_FOLDERS_MAX
    above = os.open(tmp_path, os.O_RDONLY)
    for _ in range(depth):
        os.close(os.open("file", os.O_CREAT, dir_fd=above))
        os.mkdir(name, dir_fd=above)
        below = os.open(name, os.O_RDONLY, dir_fd=above)
        os.close(above)
        above = below
    os.close(above)
    before = psutil.Process().num_fds()
    opened = {each.path: psutil.Process().num_fds() - before for each in FolderPlace(str(tmp_path)).list_files()}
    assert opened.keys() == {f"{name}/" * each + "file" for each in range(depth)}
    assert max(opened.values()) <= 2 * OPEN_FOLDERS_MAX
    assert psutil.Process().num_fds() <= before


def test_memory_does_not_grow_with_the_folders(tmp_path):
    def measure(count):
        place = plant(tmp_path / str(count), *(f"{each}/file" for each in range(count)))
        tracemalloc.start()
        try:
            files = place.list_files()
            next(files)
            return tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()

    assert measure(10) + 10_000 > measure(1_000)


def test_forbidden_folder_is_skipped_and_counted(tmp_path, monkeypatch):
    place = plant(tmp_path, "closed/a", "open/a")
    fail_to_open(monkeypatch, "closed", errno.EACCES)
    assert (listed(place), skipped(place)) == (["open/a"], {"closed/": "Permission denied"})


@pytest.mark.parametrize(("name", "may_hide_link"), [("closed", True), ("lost+found", False)])
def test_forbidden_folder_may_hide_a_link(tmp_path, monkeypatch, name, may_hide_link):
    place = plant(tmp_path, f"{name}/a")
    fail_to_open(monkeypatch, name, errno.EACCES)
    assert (listed(place), place.list_linked(), bool(place.unreadable)) == ([], set(), may_hide_link)


@pytest.mark.parametrize("prefix", ["", "open/"])
@pytest.mark.parametrize("number", [errno.EIO, errno.ESTALE, errno.EMFILE])
def test_error_in_a_folder_voids_the_listing(tmp_path, monkeypatch, number, prefix):
    plant(tmp_path, "broken/a", "open/a")
    fail_to_open(monkeypatch, "broken", number)
    with pytest.raises(SurveyError, match=f"'broken/'.*{os.strerror(number)}"):
        listed(FolderPlace(str(tmp_path), prefix))


def test_error_amid_the_entries_voids_the_listing(tmp_path, monkeypatch):
    place = plant(tmp_path, "a")
    real = os.scandir

    def break_off(entries):
        yield from entries
        raise OSError(errno.EIO, "Input/output error")

    @contextmanager
    def scandir(descriptor):
        with real(descriptor) as entries:
            yield break_off(entries)

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", scandir)
        with pytest.raises(SurveyError, match="Input/output error; check the disk"):
            listed(place)


def test_link_that_cannot_be_followed_is_told(tmp_path, monkeypatch):
    place = plant(tmp_path, "a")
    (tmp_path / "link").symlink_to("a")
    listed(place)

    def readlink(_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "readlink", readlink)
    number = errno.EACCES
    assert (place.list_linked(), "'link' cannot be read" in place.unreadable) == (set(), True)
    number = errno.EIO
    with pytest.raises(SurveyError, match="'link'"):
        place.list_linked()


def test_what_vanishes_meanwhile_is_no_error(tmp_path):
    place = plant(tmp_path, "a", "b", "c")
    files = place.list_files()
    next(files)
    for each in tmp_path.iterdir():
        each.unlink()
    assert (list(files), place.skipped) == ([], [])


@pytest.mark.parametrize("path", ["absent", "file"])
def test_place_must_be_a_folder(tmp_path, path):
    plant(tmp_path, "file")
    with pytest.raises(SurveyError, match="name a folder") as caught:
        listed(FolderPlace(str(tmp_path / path)))
    assert caught.value.failure is Failure.NOT_FOUND

"""The lock of a root and its table of tokens."""

import random
from contextlib import closing
from pathlib import Path

import pytest

from garbagetruck.cluster.handlers.file import fence
from garbagetruck.cluster.handlers.file.fence import Fence, FenceBusyError, FenceUnusableError, OvertakenError

HERE = {"path": "42"}


@pytest.fixture
def root(tmp_path: Path) -> Path:
    path = tmp_path / "root"
    path.mkdir()
    return path


def the_fence(root: Path) -> Path:
    (found,) = root.glob(".garbagetruck-fence-*")
    return found


def test_i5_only_a_later_founding_empties_the_table(root: Path) -> None:
    def admit(token, founded_ms):
        with closing(Fence(str(root), "c", founded_ms=founded_ms)) as opened, opened as table:
            table.admit_token("file:/x", token)

    admit(1_000, founded_ms=0)
    admit(100, founded_ms=5)
    admit(10, founded_ms=7)
    for founded_ms in (7, 5, 0):
        with pytest.raises(OvertakenError):
            admit(9, founded_ms)


def test_i5_lower_token_is_refused_equal_is_retry(root: Path) -> None:
    one, other = Fence(str(root), "c"), Fence(str(root), "c")
    with one as table:
        assert table.admit_token("file:/x", 10) is None
        table.record_fingerprint("file:/x", b"12345678")
    with other as table:
        assert table.admit_token("file:/x", 10) == b"12345678"
        with pytest.raises(OvertakenError):
            table.admit_token("file:/x", 9)
        assert table.admit_token("file:/x", 11) == b"12345678", "the note outlives the next attempt's arrival"
        assert table.admit_token("file:/y", 1) is None
    one.close()
    other.close()


def test_i5_full_bucket_evicts_oldest_safely(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fence, "BUCKETS", 1)
    one = Fence(str(root), "c")
    with one as table:
        for token in range(1, fence.ENTRIES_PER_BUCKET + 3):
            table.admit_token(f"file:/{token}", token)
        for forgotten in (1, 2):
            with pytest.raises(OvertakenError):
                table.admit_token(f"file:/{forgotten}", forgotten - 1)
        with pytest.raises(OvertakenError):
            table.admit_token("file:/never-seen", 1)
        assert table.admit_token("file:/never-seen", 100) is None, "a new claim's token is higher than all"
        assert table.admit_token("file:/7", 7) is None, "what is remembered is compared with itself alone"
    one.close()


def test_the_table_agrees_with_a_plain_dictionary(root: Path, seed: int) -> None:
    draw = random.Random(seed)
    one, seen = Fence(str(root), "c"), dict[str, int]()
    with one as table:
        for _ in range(5_000):
            target, token = f"file:/{draw.randrange(2_000)}", draw.randrange(1, 1 << 53)
            overtaken = token < seen.get(target, 0)
            try:
                table.admit_token(target, token)
            except OvertakenError:
                assert overtaken
            else:
                assert not overtaken
                seen[target] = token
    one.close()


def test_lock_is_exclusive_across_descriptors(root: Path) -> None:
    one, other = Fence(str(root), "c"), Fence(str(root), "c")
    with one:
        with pytest.raises(FenceBusyError, match="another process"), other:
            pass
        with Fence(str(root), "another cluster"):
            pass
    with other:
        pass
    other.close()
    with pytest.raises(FenceBusyError, match="stopped"), other:
        pass
    one.close()


def test_emptied_fence_resets_foreign_one_is_refused(root: Path) -> None:
    one = Fence(str(root), "c")
    with one:
        pass
    one.close()
    size = the_fence(root).stat().st_size
    the_fence(root).write_bytes(bytes(size))
    other = Fence(str(root), "c")
    with other as table:
        table.admit_token("file:/x", 1)
    other.close()
    the_fence(root).write_bytes(b"garbagetruck fence 2\n")
    foreign = Fence(str(root), "c")
    for _ in range(2):
        with pytest.raises(FenceUnusableError), foreign:
            pass
    foreign.close()


def test_symlink_at_fence_path_is_not_followed(root: Path, tmp_path: Path) -> None:
    one = Fence(str(root), "c")
    with one:
        pass
    one.close()
    path = the_fence(root)
    path.unlink()
    path.symlink_to(tmp_path / "elsewhere")
    with pytest.raises(OSError, match="symbolic links"), Fence(str(root), "c"):
        pass
    assert not (tmp_path / "elsewhere").exists()


def test_i4_lock_is_released_if_stat_fails(root: Path) -> None:
    """Or all other nodes would wait for this one, which may never come back."""
    one = Fence(str(root), "c")
    with one:
        pass
    moved = root.rename(root.with_name("moved"))
    root.write_text("no folder")
    with pytest.raises(NotADirectoryError), one:
        raise AssertionError
    other = Fence(str(moved), "c")
    with other:
        pass
    one.close()
    other.close()

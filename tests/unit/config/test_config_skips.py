"""The setting `node.skip_entries` accepts only exactly named entries."""

from pathlib import Path

import pytest

from garbagetruck.cluster.config.settings import SKIPPED_ENTRIES, SKIPPED_MAX, SkippedEntry
from garbagetruck.cluster.config.values import InvalidValueError
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from tests.support.configuration import MINIMAL, load, problems


def test_skip_entries_round_trip(tmp_path: Path) -> None:
    text = '["1234:9af3c2d1", "7:0000000a"]'
    found = load(tmp_path, MINIMAL + f"skip_entries = {text}\n").settings.node.skip_entries
    assert found == (SkippedEntry(1234, 0x9AF3C2D1), SkippedEntry(7, 10))
    assert SKIPPED_ENTRIES.show(found) == text
    assert SKIPPED_ENTRIES.parse(text) == found, "as a variable or a flag holds it"


@pytest.mark.parametrize(
    "row",
    ["1234", "1234:9AF3C2D1", "1234:9af3c2d", "0:9af3c2d1", "-1:9af3c2d1", "1 :9af3c2d1", "٣:9af3c2d1", "", 7, None],
)
def test_malformed_skip_entry_is_refused(row: object) -> None:
    with pytest.raises(InvalidValueError, match="names no entry"):
        SKIPPED_ENTRIES.parse([row])


@pytest.mark.parametrize("raw", ["7:0000000a", "{}", 7, [f"{n}:00000000" for n in range(1, SKIPPED_MAX + 2)]])
def test_non_list_or_overlong_list_is_refused(raw: object) -> None:
    with pytest.raises(InvalidValueError):
        SKIPPED_ENTRIES.parse(raw)


def test_duplicate_skip_entry_is_refused() -> None:
    with pytest.raises(InvalidValueError, match="entry 7 is named twice"):
        SKIPPED_ENTRIES.parse(["7:0000000a", "7:0000000b"])


@pytest.mark.parametrize("level", [0, LEVEL_NEWEST + 1])
def test_unknown_feature_level_is_refused(tmp_path: Path, level: int) -> None:
    assert "out of bounds" in problems(tmp_path, MINIMAL + f"feature_level = {level}\n")["node.feature_level"]

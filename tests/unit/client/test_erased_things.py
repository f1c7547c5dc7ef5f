"""What the caller of `erase` may mean."""

import pytest

from garbagetruck import InvalidArgument
from garbagetruck.client.erasing.things import parse_thing


@pytest.mark.parametrize("below", ["loop/file", "loop/folder/file"])
def test_i17_path_through_a_loop_of_links_is_refused(tmp_path, below):
    (tmp_path / "loop").symlink_to("loop")
    with pytest.raises(InvalidArgument, match="cannot be followed"):
        parse_thing(tmp_path / below)


@pytest.mark.parametrize("below", ["loop", "missing/file"])
def test_last_link_and_missing_folder_are_not_followed(tmp_path, below):
    (tmp_path / "loop").symlink_to("loop")
    assert parse_thing(tmp_path / below).text == str(tmp_path / below)

"""Both clients delete a folder that has fallen back, however deep it is."""

import pytest

from tests.support.trees import make_chain


@pytest.mark.long
def test_folder_deeper_than_any_path_or_stack_is_deleted(new_app, proxy):
    proxy.fault = "outage"
    with new_app() as app:
        with app.temp_dir(fallback=True) as work:
            make_chain(work.path, 3_000)
            make_chain(work.path, 40, "x" * 255)
        assert not work.path.exists()

"""The root folder of the machines, which takes a minute to prepare."""

import shutil

import pytest

from tests.deploy.machines import prepared_root


@pytest.fixture(scope="session")
def machine_root(tmp_path_factory):
    folder = tmp_path_factory.mktemp("machine")
    yield prepared_root(folder)
    shutil.rmtree(folder)

"""An old import path gives the module itself, however it is imported."""

import pickle
import subprocess
import sys
from importlib import import_module

import pytest

from garbagetruck.moved import MOVED, PACKAGE


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_old_path_is_same_module(old, new):
    module = import_module(PACKAGE + new)
    assert import_module(PACKAGE + old) is module
    assert module.__name__ == module.__spec__.name == PACKAGE + new


@pytest.mark.long
@pytest.mark.parametrize(
    "statement",
    [
        "import garbagetruck.cluster.cleanup.handlers.file.walk as old",
        "from garbagetruck.cluster.cleanup.handlers.file import walk as old",
        "import garbagetruck.cluster.cleanup.handlers.file.walk; old = garbagetruck.cluster.cleanup.handlers.file.walk",
    ],
)
def test_old_path_imported_first_loads_no_copy(statement):
    check = (
        "from garbagetruck.cluster.handlers.file import walk; assert old is walk and '.cleanup.' not in old.__name__"
    )
    subprocess.run([sys.executable, "-c", f"{statement}; {check}"], check=True)


def test_missing_module_of_moved_package_is_not_found():
    with pytest.raises(ModuleNotFoundError, match=r"node\.config\.nonsense"):
        import_module("garbagetruck.cluster.node.config.nonsense")


def test_pickle_with_old_path_loads():
    assert pickle.loads(b"cgarbagetruck.client.overview\nUsage\n.") is import_module("garbagetruck.client").Usage

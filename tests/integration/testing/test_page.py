"""Runs the tests that docs/guides/testing.md and the README show."""

import inspect
import re

import pytest

from tests.architecture.checkout import ROOT


def functions_of(page):
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    names = {}
    exec("\n".join(["import garbagetruck", *(each for each in blocks if "def test_" in each)]), names)
    found = [pytest.param(each, id=f"{page}-{name}") for name, each in names.items() if name.startswith("test_")]
    assert found, page
    return found


@pytest.mark.parametrize("function", [*functions_of("docs/guides/testing.md"), *functions_of("README.md")])
def test_documented_test_passes(function, request):
    function(*map(request.getfixturevalue, inspect.signature(function).parameters))

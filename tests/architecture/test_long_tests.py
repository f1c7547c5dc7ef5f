"""However many tests move to `long`, `make test` still tries the invariants on real processes."""

import ast
import re

from tests.architecture.checkout import handwritten_modules, syntax_of

ON_REAL_PROCESSES = {1, 2, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 17}
"""The invariants that the names of the end-to-end tests in `make test` must have between them."""


def names_without_long(module):
    marks = [
        each for each in module.body if isinstance(each, ast.Assign) and ast.unparse(each).startswith("pytestmark")
    ]
    if not any("mark.long" in ast.unparse(each) for each in marks):
        for each in module.body:
            if getattr(each, "name", "").startswith("test_") and "pytest.mark.long" not in map(
                ast.unparse, each.decorator_list
            ):
                yield each.name


def test_make_test_tries_the_invariants_on_real_processes():
    modules = [syntax_of(path) for path in handwritten_modules() if path.match("tests/end_to_end/test_*.py")]
    names = " ".join(name for module in modules for name in names_without_long(module))
    assert ON_REAL_PROCESSES - set(map(int, re.findall(r"(?<=_i)\d+(?=_)", names))) == set()

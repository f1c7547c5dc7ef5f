"""The habits of this code that a machine can check, beyond what the linter knows."""

import ast
import re
from pathlib import Path

from tests.architecture.checkout import ROOT, handwritten_modules, statements, syntax_of

FUNCTION_LINES_MAX = 60
FOLDERS_THAT_USERS_RUN = ("cli", "client", "cluster", "garbagetruck", "storage", "survey", "testing")

CALLS_WITH_EFFECTS = re.compile(
    r"_?(acquire|add|append|apply|clear|close|discard|extend|insert|next|open|pop|put|read|receive|release|remove|reset|send|set"
    r"|setdefault|sort|start|stop|submit|take|unlink|update|write)(left|item|_.*)?"
)

MODULE_NAMES_THAT_SAY_NOTHING = frozenset({"common", "helper", "helpers", "misc", "util", "utils"})
CLASS_ENDINGS_THAT_SAY_NOTHING = ("Manager", "Helper", "Data", "Info", "Utils")

MODULES_WHOSE_DOCSTRINGS_ARE_OUTPUT = (
    "cluster/config/settings.py",
    "chaos/scenarios/loads.py",
    "chaos/mutants/programs.py",
)
"""Their docstrings are the reference of the settings, and the summaries that `garbagetruck chaos` prints."""


def line_count(path: Path) -> int:
    return len((ROOT / path).read_text(encoding="utf-8").splitlines())


def lines_without_docstring(function):
    lines = function.end_lineno - function.lineno + 1
    if ast.get_docstring(function):
        docstring = function.body[0]
        lines -= docstring.end_lineno - docstring.lineno + 1
    return lines


def test_functions_stay_within_line_limit() -> None:
    too_long = []
    for path in handwritten_modules():
        for node in statements(syntax_of(path)):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                lines = lines_without_docstring(node)
                if lines > FUNCTION_LINES_MAX:
                    too_long.append(f"{path}:{node.lineno} {node.name}: {lines} lines")
    assert too_long == []


def test_every_module_has_docstring() -> None:
    silent = [
        str(path) for path in handwritten_modules() if line_count(path) and not ast.get_docstring(syntax_of(path))
    ]
    assert silent == [], "an empty __init__.py may be silent, nothing else"


def test_summary_fits_on_first_line() -> None:
    spilling = []
    for path in handwritten_modules():
        if path.parts[0] == "tests" or str(path) in MODULES_WHOSE_DOCSTRINGS_ARE_OUTPUT:
            continue
        for node in statements(syntax_of(path)):
            match node:
                case ast.Expr(value=ast.Constant(value=str(docstring))):
                    summary = docstring.strip().partition("\n\n")[0]
                    if "\n" in summary:
                        spilling.append(f"{path}:{node.lineno}")
    assert spilling == [], "leave out what is not needed, or give the second thought a paragraph of its own"


def test_no_module_has_vague_name() -> None:
    vague = [str(path) for path in handwritten_modules() if path.stem in MODULE_NAMES_THAT_SAY_NOTHING]
    assert vague == []


def test_no_class_has_vague_name() -> None:
    vague = [
        f"{path}:{node.lineno} {node.name}"
        for path in handwritten_modules()
        for node in statements(syntax_of(path))
        if isinstance(node, ast.ClassDef) and node.name.endswith(CLASS_ENDINGS_THAT_SAY_NOTHING)
    ]
    assert vague == []


def test_no_assertion_has_side_effect() -> None:
    """`python -O` leaves assertions out, and their effects with them."""

    def has_effect(node: ast.AST) -> bool:
        match node:
            case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)):
                return CALLS_WITH_EFFECTS.fullmatch(name) is not None
            case _:
                return isinstance(node, ast.Await | ast.NamedExpr | ast.Yield | ast.YieldFrom)

    found = [
        f"{path}:{node.lineno}"
        for path in handwritten_modules()
        if path.parts[0] != "tests"
        for node in statements(syntax_of(path))
        if isinstance(node, ast.Assert) and any(map(has_effect, ast.walk(node.test)))
    ]
    assert found == [], "do it before, and assert what it gave"


def test_nothing_defeats_the_formatter() -> None:
    """Unpacking a literal tuple has no other effect than to keep several items on one line."""
    found = []
    for path in handwritten_modules():
        text = (ROOT / path).read_text(encoding="utf-8")
        if re.search(r"# fmt: (off|skip)", text):
            found.append(str(path))
        if re.search(r"\*[(\[]", text):
            unpacked = (each.value for each in ast.walk(syntax_of(path)) if isinstance(each, ast.Starred))
            found += [f"{path}:{each.lineno}" for each in unpacked if isinstance(each, ast.Tuple | ast.List)]
    assert found == []


def test_one_module_registers_fork_hooks() -> None:
    product = [path for path in handwritten_modules() if path.parts[0] != "tests"]
    found = [str(path) for path in product if "register_at_fork" in (ROOT / path).read_text(encoding="utf-8")]
    assert found == ["garbagetruck/base/forking.py"], "add a `ForkStep` there"


def test_product_does_not_take_an_error_for_absence() -> None:
    """These methods of `Path` answer False also for what cannot be read (I17). Those of a `DirEntry` raise."""

    def hides_errors(node: ast.AST) -> bool:
        match node:
            case ast.Call(func=ast.Attribute(value=ast.Name(id="entry"))):
                return False
            case ast.Call(func=ast.Attribute(attr="exists" | "is_dir" | "is_file" | "is_symlink"), args=[]):
                return True
            case _:
                return False

    product = [path for path in handwritten_modules() if path.parts[0] in FOLDERS_THAT_USERS_RUN]
    found = [
        f"{path}:{node.lineno}"
        for path in (*product, Path("deploy/helm/found.py"))
        for node in filter(hides_errors, ast.walk(syntax_of(path)))
    ]
    assert found == [], "use `path_exists` or its neighbours in garbagetruck/base/files.py"

"""What keeps the replicated machine safe to change: each kind of knowledge stays in its one module."""

import ast
import re

from tests.architecture.checkout import handwritten_modules, syntax_of


def nodes_of_cluster(*, without=()):
    for path in handwritten_modules():
        if path.parts[0] == "cluster" and not (path.parts[1] == "machine" and path.stem in without):
            yield from ((path, node) for node in ast.walk(syntax_of(path)))


def name_of(node):
    return getattr(node, "attr", None) or getattr(node, "id", "")


def test_level_checks_stay_in_features_and_forms():
    def is_level(node):
        return name_of(node) in ("level_used", "feature_level")

    def is_fixed(node):
        return (isinstance(node, ast.Constant) and node.value != 0) or re.fullmatch(r"\w+_LEVEL", name_of(node))

    found = [
        f"{path}:{node.lineno}"
        for path, node in nodes_of_cluster(without=("features", "forms"))
        if isinstance(node, ast.Compare)
        and any(map(is_level, (node.left, *node.comparators)))
        and any(map(is_fixed, (node.left, *node.comparators)))
    ]
    assert found == [], "name a feature in `Features`, and ask for it"


def test_only_transitions_change_a_resource():
    found = [
        f"{path}:{node.lineno}"
        for path, node in nodes_of_cluster(without=("transitions",))
        if isinstance(node, ast.Call) and name_of(node.func) in ("add_resource", "replace_resource", "drop_resource")
    ]
    assert found == []


def test_stored_text_is_built_in_sentences_module():
    def is_worded_here(call):
        is_text = any(isinstance(each, ast.Constant | ast.JoinedStr) for each in call.args)
        return name_of(call.func) == "Sentence" or (ast.unparse(call.func) == "sentences.from_operation" and is_text)

    found = [
        f"{path}:{node.lineno}"
        for path, node in nodes_of_cluster(without=("sentences",))
        if isinstance(node, ast.Call) and is_worded_here(node)
    ]
    assert found == []


def test_stored_text_uses_no_repr():
    """`repr` escapes what is unprintable, and that depends on the version of Unicode."""
    found = [
        f"{path}:{node.lineno}"
        for path, node in nodes_of_cluster()
        if path.stem == "sentences" and isinstance(node, ast.FormattedValue) and node.conversion != -1
    ]
    assert found == []

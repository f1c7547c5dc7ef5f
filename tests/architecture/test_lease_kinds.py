"""Rules read a lease's kind. Only `base/kinds.py` infers one, for a lease that an older level recorded."""

import ast

from tests.architecture.checkout import ROOT, handwritten_modules, syntax_of

INFERS = "garbagetruck/base/kinds.py"
PRODUCT = ("cli", "client", "cluster", "garbagetruck", "storage", "survey", "testing")
TIMES = {"ttl", "ttl_ms", "renewed_ms", "deadline_ms"}


def names_in(node):
    return {getattr(each, "attr", None) or getattr(each, "id", "") for each in ast.walk(node)}


def modules_with(word, is_found):
    """Only a module that has the word is searched."""
    paths = (each for each in handwritten_modules() if each.parts[0] in PRODUCT and word in (ROOT / each).read_text())
    return {str(path) for path in paths if any(map(is_found, ast.walk(syntax_of(path))))}


def comparing(name, others=None):
    """The modules that compare this name with something, or with one of the `others`."""

    def is_found(node):
        names = names_in(node) if isinstance(node, ast.Compare) else set()
        return name in names and (others is None or names & others)

    return modules_with(name, is_found)


def test_no_rule_reads_the_holder_of_tickets():
    """`rights.py` only refuses callers that name."""
    assert comparing("TICKET_HOLDER") == {INFERS, "cluster/api/rights.py"}
    holder = "garbagetruck/ticket"
    assert modules_with(holder, lambda node: isinstance(node, ast.Constant) and node.value == holder) == {INFERS}


def test_only_migration_infers_a_renewal_from_times():
    migrating = {"cluster/machine/state/kinds.py"}
    assert (
        modules_with("infer_older_lease_kind", lambda node: getattr(node, "id", "") == "infer_older_lease_kind")
        == migrating
    )
    assert comparing("created_ms", TIMES) == migrating


def test_only_a_renewal_judges_by_ttl():
    assert comparing("HEARTBEAT_TTL_MS_MAX") == {INFERS, "cluster/machine/leasing/renewing.py"}

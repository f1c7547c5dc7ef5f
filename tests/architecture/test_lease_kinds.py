"""Rules read a lease's kind. Only `base/kinds.py` infers one, for a lease that an older level or node recorded."""

import ast

from tests.architecture.checkout import handwritten_modules, syntax_of

INFERS = "garbagetruck/base/kinds.py"
PRODUCT = ("cli", "client", "cluster", "garbagetruck", "storage", "testing")
TIMES = {"ttl", "ttl_ms", "renewed_ms", "deadline_ms"}


def names_in(node):
    return {getattr(each, "attr", None) or getattr(each, "id", "") for each in ast.walk(node)}


def modules_with(is_found):
    paths = (each for each in handwritten_modules() if each.parts[0] in PRODUCT)
    return {str(path) for path in paths if any(map(is_found, ast.walk(syntax_of(path))))}


def comparing(is_found):
    return modules_with(lambda node: isinstance(node, ast.Compare) and is_found(names_in(node)))


def test_no_rule_reads_the_holder_of_tickets():
    """`rights.py` only refuses callers that name."""
    assert comparing(lambda names: "TICKET_HOLDER" in names) == {INFERS, "cluster/api/rights.py"}
    assert modules_with(lambda node: isinstance(node, ast.Constant) and node.value == "garbagetruck/ticket") == {INFERS}


def test_only_migration_infers_a_renewal_from_times():
    migrating = {"cluster/machine/kinds.py", "client/records/translate.py"}
    assert modules_with(lambda node: getattr(node, "id", "") == "of_older_lease") == migrating
    assert comparing(lambda names: "created_ms" in names and names & TIMES) == migrating


def test_only_a_renewal_judges_by_ttl():
    assert comparing(lambda names: "HEARTBEAT_TTL_MS_MAX" in names) == {INFERS, "cluster/machine/leases.py"}

"""When a status warns of certificates that expire."""

import datetime as dt
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from garbagetruck.cluster.access.grants import Mode
from garbagetruck.cluster.access.guard import Access, Credentials
from garbagetruck.cluster.access.issuing import client_certificate_uri, make_authority, make_client_certificate
from garbagetruck.cluster.api.expiry_warnings import expiry_warnings
from garbagetruck.cluster.notices import Critical
from garbagetruck.cluster.status import NodeRole, NodeStatus
from tests.support.certificates import pem_of, redated

MINUTE = 60
HOUR = 60 * MINUTE
DAY = 24 * HOUR
START = dt.datetime(2030, 1, 1, tzinfo=dt.UTC)
CA = make_authority("tests", now=START, days=3_650)


class Node:
    """One node's access, with a clock in seconds."""

    def __init__(self, folder, **options):
        self.now = int(START.timestamp())
        grants = folder / "grants.toml"
        grants.write_text(
            f'[app]\nrole = "viewer"\nnamespaces = ["*"]\nproofs = {[*map(client_certificate_uri, "ab")]}\n'
        )
        self.access = Access(mode=Mode.ENFORCE, grants=grants, wall_ms=lambda: self.now * 1_000, **options)
        self.access.load()

    def issue(self, lifetime, left=None, name="a"):
        expires = self.now + (left or lifetime)
        return pem_of(redated(make_client_certificate(CA, name, now=START, days=1), CA, expires - lifetime, expires))

    def call(self, certificate, **options):
        assert self.access.identify(Credentials("", certificate), **options).grant.name == "app"

    def ranks(self, **changes):
        self.access.log_urgent_expiries()
        status = NodeStatus("n1", NodeRole.LEADER, 1, 1, 1, "", 0, 0, access=replace(self.access.status(), **changes))
        warnings = expiry_warnings([status], self.now * 1_000)
        return ["critical" if isinstance(each, Critical) else "warning" for each in warnings]


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


@pytest.mark.parametrize("lifetime", [HOUR, DAY, 90 * DAY])
@pytest.mark.parametrize("sixtieths", [30, 41])
def test_timely_renewals_and_a_scale_in_never_warn(node, lifetime, sixtieths):
    for _ in range(3):
        certificate = node.issue(lifetime)
        for _ in range(sixtieths):
            node.now += lifetime // 60
            node.call(certificate)
            assert node.ranks() == []
    for _ in range(60):
        node.now += lifetime // 60
        assert node.ranks() == []


@pytest.mark.parametrize(
    ("lifetime", "left", "rank"),
    [
        (HOUR, 14 * MINUTE, "warning"),
        (HOUR, 5 * MINUTE, "critical"),
        (DAY, 5 * HOUR, "warning"),
        (DAY, 2 * HOUR, "critical"),
        (90 * DAY, 22 * DAY, "warning"),
        (365 * DAY, 29 * DAY, "warning"),
        (365 * DAY, 23 * HOUR, "critical"),
        (DAY, -MINUTE, "critical"),
    ],
)
def test_a_lapsing_certificate_warns_beside_a_fresh_one(node, lifetime, left, rank):
    fresh = node.issue(HOUR)
    for each in fresh, node.issue(lifetime, left), fresh:
        node.call(each)
    with capture_logs() as logs:
        assert node.ranks() == [rank]
    assert [each["event"] for each in logs] == ["credential_expires"]


def test_a_replacement_ends_the_warning_unless_the_old_one_calls_again(node):
    old = node.issue(DAY, HOUR)
    node.call(old)
    node.call(node.issue(DAY, name="b"))
    assert node.ranks() == ["critical"]
    node.call(node.issue(DAY))
    node.call(old, is_use=False)
    assert node.ranks() == []
    node.call(old)
    assert node.ranks() == ["critical"]


@pytest.mark.parametrize(("gap", "ranks"), [(10, []), (DAY, ["warning"])])
def test_only_a_rare_caller_is_remembered_for_long(node, gap, ranks):
    certificate = node.issue(90 * DAY, 10 * DAY)
    node.call(certificate)
    node.now += gap
    node.access.log_urgent_expiries()
    node.call(certificate)
    node.now += 6 * MINUTE
    assert node.ranks() == ranks


@pytest.mark.parametrize(("age", "ranks"), [(3_000 * DAY, ["warning"]), (20 * DAY, [])])
def test_a_fresh_certificate_does_not_hide_its_long_lived_ca(node, age, ranks):
    node.call(node.issue(HOUR) + pem_of(redated(CA, CA, node.now - age, node.now + 3 * DAY)))
    assert node.ranks() == ranks


def test_an_older_node_is_judged_by_the_time_left(node):
    node.call(node.issue(2 * DAY))
    assert node.ranks(lifetimes=()) == ["warning"]


def test_a_replaced_ca_may_stay_in_the_file_of_the_nodes(tmp_path):
    files = {name: tmp_path / name for name in ("raft.tls_certificate", "raft.tls_authority")}
    node = Node(tmp_path, other_certificates=files)
    files["raft.tls_certificate"].write_bytes(node.issue(DAY))
    files["raft.tls_authority"].write_bytes(pem_of(make_authority("old", now=START, days=0), CA))
    node.access.refresh()
    assert node.ranks() == []
    node.now += 23 * HOUR
    assert node.ranks() == ["critical"]

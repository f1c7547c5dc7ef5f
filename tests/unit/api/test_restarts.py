"""What a status makes of nodes that could not come back from a restart."""

import datetime as dt
from dataclasses import replace

import pytest

from garbagetruck.cluster.access.certificates import strip_private_keys
from garbagetruck.cluster.access.guard import AccessFacts
from garbagetruck.cluster.access.issuing import encoded, make_authority
from garbagetruck.cluster.status import RestartFacts
from garbagetruck.v1 import cluster_pb2

BAD_GRANTS = AccessFacts("enforce", grants_problem="it is empty")


@pytest.mark.parametrize(
    ("report", "is_safe"),
    [
        ({"restart": RestartFacts()}, True),
        ({"restart": RestartFacts(problem="a typo")}, False),
        ({"restart": RestartFacts(), "access": BAD_GRANTS}, True),
        ({"access": BAD_GRANTS}, False),
        ({"access": replace(BAD_GRANTS, mode="observe")}, True),
        ({"access": AccessFacts("off", expiries=(("raft.tls_certificate", 0),))}, False),
        ({"access": AccessFacts("off", expiries=(('a token of grant "app"', 0),))}, True),
    ],
)
async def test_no_node_may_stop_while_one_could_not_come_back(api, report, is_safe):
    api.peers.statuses["n2"] = replace(api.peers.statuses["n2"], **report)
    status = (await api.cluster.GetStatus(cluster_pb2.GetStatusRequest())).status
    warned = [(each.node_id, each.warning) for each in status.warning_details if each.reason == "cannot_restart"]
    assert (status.quorum.safe_to_stop, status.quorum.failures_tolerated) == (is_safe, 1)
    assert warned == ([] if is_safe else [("n2", status.quorum.unsafe_because)])


def test_a_key_in_the_file_of_a_certificate_is_not_sent():
    certificate, key = encoded(make_authority("tests", now=dt.datetime.now(dt.UTC), days=1))
    assert strip_private_keys(key + certificate) == certificate

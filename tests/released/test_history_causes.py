"""The client of a release reads a row of the history whose cause it does not know."""

import os
import subprocess
import sys

import pytest

from garbagetruck.v1 import history_pb2
from tests.cluster_fixtures.releases import NEWEST, RELEASES, code_of
from tests.support.sizes import long_except

WITH_CAUSES = [commit for commit, each in RELEASES.items() if each.level >= 9]
READ = """
import sys
from garbagetruck.client.records import translate
from garbagetruck.client.records.history import History
from garbagetruck.v1 import history_pb2
page = history_pb2.ListHistoryResponse.FromString(sys.stdin.buffer.read())
to_record = getattr(translate, "record_from_message", None) or translate.record_of
print(*(each.cause for each in to_record(History, page).rows))
"""


@pytest.mark.parametrize("release", long_except(WITH_CAUSES, NEWEST))
def test_an_older_client_reads_the_causes_of_references_as_unknown(release, tmp_path):
    causes = ["HISTORY_CAUSE_REFERENCED", "HISTORY_CAUSE_DROPPED", "HISTORY_CAUSE_KEPT"]
    page = history_pb2.ListHistoryResponse(rows=[history_pb2.HistoryRow(cause=each) for each in causes])
    environment = os.environ | {"PYTHONPATH": str(code_of(release, tmp_path))}
    said = subprocess.check_output([sys.executable, "-P", "-c", READ], input=page.SerializeToString(), env=environment)
    assert said.split() == [b"unknown", b"unknown", b"kept"]

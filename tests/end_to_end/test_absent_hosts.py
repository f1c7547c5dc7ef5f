"""`when_absent = "discard"` on a real node that checks access."""

import pytest

import garbagetruck
from garbagetruck.base.hosts import ensure_host_id
from tests.cluster_fixtures.initialized import production
from tests.support.waiting import until

pytestmark = pytest.mark.long

ABSENT_S = 10
GONE = "gone-0123456789abcdef"
HANDLER = f'[handlers.spot]\nkind = "worker"\nper_host = true\nwhen_absent = "discard"\nabsent_max = "{ABSENT_S}s"\n'


def test_i12_host_stays_on_record_while_its_worker_is_refused(tmp_path):
    disk = tmp_path / "disk"
    disk.mkdir()
    with production(tmp_path, HANDLER) as site, site.connect() as without_the_role:
        for name, host in ("refused", ensure_host_id(disk)), ("gone", GONE):
            site.reader.run(
                f"garbagetruck lease acquire {name} --holder undo --ttl 1d --cleanup spot,host={host}:path=a"
            )

        def names():
            return site.reader.run("garbagetruck resource list -o name").split()

        def is_gone_after_a_refusal():
            with pytest.raises(garbagetruck.PermissionDenied):
                without_the_role.work("spot", print, root=disk)
            return "gone" not in names()

        until(is_gone_after_a_refusal)
        assert names() == ["refused"], "it is the older one, and would have gone first"
        until(lambda: "refused" not in names())
        story = site.reader.run("garbagetruck resource explain gone")
        assert f"by when_absent: the host {GONE} has had no worker for {ABSENT_S}s" in story

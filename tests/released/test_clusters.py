"""`up` opens the folder that a release's `up` left, and the commands say of it what they said then."""

import json
from pathlib import Path

import pytest

from tests.cluster_fixtures.ports import free_base_port
from tests.released.clusters import Up, restricted

RECORDS = sorted(path.parent for path in Path(__file__).parent.glob("*/cluster.tgz"))


@pytest.mark.long
@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.name)
def test_released_cluster_opens_whole(record, tmp_path):
    up, then = Up(tmp_path, free_base_port(3)), json.loads((record / "cluster.json").read_text())
    up.unpack(record / "cluster.tgz")
    with up.running():
        assert restricted(up.said(), then) == then
        if "trash list" in then:
            assert up("lease acquire order --ttl 1h --cleanup worker:path=order")["kept"]
            up(f"trash restore draft build --root {up.root}")
            contents = [(up.root / name).read_text() for name in ("invoice", "draft", "build/log")]
            assert contents == ["invoice", "draft", "build"]

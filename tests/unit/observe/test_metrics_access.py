"""With grants enforced, who may read the metrics, and what the HTTP port tells without a token."""

import ssl

import aiohttp.web
import pytest

from garbagetruck.cluster.access.issuing import ensure_loopback_certificates
from tests.unit.api.callers import BY_ROLE, grant, token
from tests.unit.api.stand import closed
from tests.unit.observe.site import PAGES, served

GRANTS = BY_ROLE + grant("tenant", "monitor", ["default"])


def bearer(name):
    return {"Authorization": f"Bearer {token(name)}"}


@pytest.fixture
def access(tmp_path):
    return closed(tmp_path, GRANTS)


async def test_i21_metrics_need_a_monitor_of_the_whole_cluster(access):
    expected = {"monitor": 200, "admin": 200, "unknown": 401}
    expected |= dict.fromkeys(("tenant", "stranger", "client", "worker", "viewer", "operator"), 403)
    async with served(access) as site:
        assert {name: (await site.get("/metrics", headers=bearer(name))).status for name in expected} == expected
        for headers in {}, {"Authorization": "Bearer "}, {"Authorization": token("monitor")}:
            page = await site.get("/metrics", headers=headers)
            assert (page.status, 'role = "monitor"' in page.body) == (401, True)


async def test_i21_metrics_need_tls_off_loopback(access, tmp_path, monkeypatch):
    ensure_loopback_certificates(tmp_path)
    monkeypatch.setattr(aiohttp.web.BaseRequest, "remote", "192.0.2.7")
    async with served(access, tls=(tmp_path / "api-localhost.pem", tmp_path / "api-localhost.key")) as site:
        page = await site.get("/metrics", headers=bearer("monitor"))
        assert (page.status, "use https" in page.body) == (403, True)
        site.url = site.url.replace("http", "https")
        trust = ssl.create_default_context(cafile=tmp_path / "api-ca.pem")
        assert (await site.get("/metrics", headers=bearer("monitor"), ssl=trust)).status == 200


async def test_i21_nothing_names_a_node_without_a_token(access):
    async with served(access) as site:
        site.facts = {"node_id": "secret", "leader_id": "secret", "cluster_id": "secret"}
        for path in *PAGES, "/login", "/metrics", "/readyz", "/livez":
            assert "secret" not in (await site.get(path)).body, path

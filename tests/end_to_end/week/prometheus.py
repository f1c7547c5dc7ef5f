"""A real Prometheus server that scrapes a cluster, and evaluates the shipped alerts."""

import json
import subprocess
from contextlib import contextmanager, suppress
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

from tests.cluster_fixtures.ports import free_base_port
from tests.end_to_end.week.scale import shortened, shortened_rules
from tests.programs import program
from tests.support.waiting import until


class Prometheus:
    """The queries of a running server."""

    def __init__(self, address):
        self._address = address

    def _get(self, path):
        with build_opener(ProxyHandler({})).open(f"http://{self._address}/api/v1/{path}", timeout=30) as answer:
            return json.load(answer)["data"]

    def query(self, expression):
        return self._get(f"query?{urlencode({'query': expression})}")["result"]

    def fired(self):
        """The severity of each alert that has fired so far, by its name without the product's."""
        labels = (each["metric"] for each in self.query('max_over_time(ALERTS{alertstate="firing"}[1h])'))
        return {each["alertname"].removeprefix("GarbageTruck"): each["severity"] for each in labels}

    def is_watching(self):
        """Whether it sees three ready nodes, and has evaluated every rule without an error."""
        with suppress(OSError):  # it is still starting
            health = {rule["health"] for group in self._get("rules")["groups"] for rule in group["rules"]}
            return health == {"ok"} and bool(self.query("sum(garbagetruck_ready) == 3"))
        return False


@contextmanager
def prometheus(folder, cluster):
    targets = [each.http for each in cluster.nodes.values()]
    config = {
        "global": {"scrape_interval": shortened("15s"), "evaluation_interval": shortened("15s")},
        "rule_files": ["alerts.yml"],
        "scrape_configs": [{"job_name": "garbagetruck", "static_configs": [{"targets": targets}]}],
    }
    folder.mkdir()
    (folder / "alerts.yml").write_text(json.dumps(shortened_rules()))
    (folder / "prometheus.yml").write_text(json.dumps(config))
    address = f"127.0.0.1:{free_base_port(1) + 1}"
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
    command = [program("prometheus"), *flags]
    with (folder / "log").open("w") as log, subprocess.Popen(command, cwd=folder, stderr=log) as process:
        try:
            server = Prometheus(address)
            until(server.is_watching, period_s=1)
            yield server
        finally:
            process.kill()

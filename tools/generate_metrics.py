"""Write the tables of docs/metrics.md, or with --check say whether they are fresh.

Names, types and meanings come from cluster/observe/metrics.py, and the alerts from deploy/prometheus/alerts.yml.
"""

import re
import sys
from pathlib import Path

import yaml
from prometheus_client.metrics_core import Metric

from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.observe.metrics import NodeMetrics
from garbagetruck.cluster.status import ArchiveFacts, NodeRole, NodeStatus

ROOT = Path(__file__).parent.parent
TARGET = ROOT / "docs/metrics.md"
RULES = ROOT / "deploy/prometheus/alerts.yml"
TABLE = re.compile(r"(<!-- tools/generate_metrics.py: (\w+) -->\n)(?:\|.*\n)*")
SUFFIXES = {"counter": "_total", "info": "_info"}


def row(metric: Metric, rules: list[dict[str, str]]) -> str:
    name = metric.name + SUFFIXES.get(metric.type, "")
    alerts = [each["alert"].removeprefix("GarbageTruck") for each in rules if re.search(rf"\b{name}\b", each["expr"])]
    kind = "gauge" if metric.type == "info" else metric.type
    return f"| `{name}` | {kind} | {metric.documentation} | {', '.join(dict.fromkeys(alerts))} |\n"


def render() -> str:
    status = NodeStatus("n1", NodeRole.LEADER, 0, 0, 0, "", 0, 0, archive=ArchiveFacts())
    topics = NodeMetrics(lambda: status, Machine()).topics()
    rules = yaml.safe_load(RULES.read_bytes())["groups"][0]["rules"]

    def table(found: re.Match[str]) -> str:
        rows = "".join(row(each, rules) for each in topics[found[2]])
        return f"{found[1]}| metric | type | meaning | alerts |\n|---|---|---|---|\n{rows}"

    return TABLE.sub(table, TARGET.read_text(encoding="utf-8"))


def main(arguments: list[str]) -> int:
    """0 when written or fresh, 1 when stale."""
    text = render()
    if arguments == ["--check"]:
        return 0 if TARGET.read_text(encoding="utf-8") == text else 1
    TARGET.write_text(text, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

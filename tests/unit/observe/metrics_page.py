"""`python -m tests.unit.observe.metrics_page` writes the tables of docs/reference/metrics.md.

Names, types and meanings come from cluster/observe/metrics.py, and the alerts from deploy/prometheus/alerts.yml.
"""

import re
from pathlib import Path

import yaml
from prometheus_client.metrics_core import Metric

from tests.unit.observe.metered_node import World

ROOT = Path(__file__).parents[3]
TARGET = ROOT / "docs/reference/metrics.md"
RULES = ROOT / "deploy/prometheus/alerts.yml"
TABLE = re.compile(r"(<!-- generated: (\w+) -->\n)(?:\|.*\n)*")
SUFFIXES = {"counter": "_total", "info": "_info"}


def row(metric: Metric, rules: list[dict[str, str]]) -> str:
    name = metric.name + SUFFIXES.get(metric.type, "")
    alerts = [each["alert"].removeprefix("GarbageTruck") for each in rules if re.search(rf"\b{name}\b", each["expr"])]
    kind = "gauge" if metric.type == "info" else metric.type
    return f"| `{name}` | {kind} | {metric.documentation} | {', '.join(dict.fromkeys(alerts))} |\n"


def render() -> str:
    topics = World().metrics.collect_by_section()
    rules = yaml.safe_load(RULES.read_bytes())["groups"][0]["rules"]

    def table(found: re.Match[str]) -> str:
        rows = "".join(row(each, rules) for each in topics[found[2]])
        return f"{found[1]}| metric | type | meaning | alerts |\n|---|---|---|---|\n{rows}"

    return TABLE.sub(table, TARGET.read_text(encoding="utf-8"))


if __name__ == "__main__":
    TARGET.write_text(render(), encoding="utf-8")

"""Scrapes the metrics of nodes once a simulated minute, and replays them through the alert rules with promtool."""

import json
import re
import subprocess
from collections import defaultdict
from itertools import groupby

from tests.programs import program
from tests.unit.observe.metrics_page import RULES

USED = frozenset(re.findall(r"garbagetruck_\w+", RULES.read_text(encoding="utf-8")))


class Scrapes:
    def __init__(self):
        self.minute = 0
        self.samples = defaultdict(dict)

    def add(self, nodes):
        """`nodes`: the metrics of each node, or None while it is down."""
        for node, metrics in nodes.items():
            target = ("job", "garbagetruck"), ("instance", node)
            self.samples["up", target][self.minute] = int(metrics is not None)
            for family in metrics.collect() if metrics else ():
                for each in family.samples:
                    if each.name in USED:
                        self.samples[each.name, (*target, *each.labels.items())][self.minute] = each.value
        self.minute += 1

    def series(self):
        for (name, labels), values in self.samples.items():
            runs = ((value, len(list(same))) for value, same in groupby(map(values.get, range(self.minute))))
            written = (
                f"stale{f' _x{n - 1}' * (n > 1)}" if value is None else f"{value:f}+0x{n - 1}" for value, n in runs
            )
            selector = ",".join(f'{key}="{value}"' for key, value in labels)
            yield {"series": f"{name}{{{selector}}}", "values": " ".join(written)}

    def assert_raised(self, folder, *, critical=(), warning=()):
        """Exactly these alerts have fired at some time."""
        fired = f'group by (alertname, severity) (max_over_time(ALERTS{{alertstate="firing"}}[{self.minute}m]))'
        expected = [
            {"labels": f'{{alertname="GarbageTruck{name}",severity="{severity}"}}', "value": 1}
            for severity, names in {"critical": critical, "warning": warning}.items()
            for name in names
        ]
        check = {"expr": fired, "eval_time": f"{self.minute - 1}m", "exp_samples": expected}
        case = {"interval": "1m", "input_series": list(self.series()), "promql_expr_test": [check]}
        (folder / "replay.yml").write_text(json.dumps({"rule_files": [str(RULES)], "tests": [case]}))
        command = [program("promtool"), "test", "rules", folder / "replay.yml"]
        ran = subprocess.run(command, capture_output=True, text=True, check=False)
        assert ran.returncode == 0, ran.stdout + ran.stderr

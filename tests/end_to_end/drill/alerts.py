"""Records the nodes' real metrics, and replays them through the shipped alert rules."""

import json
import re
import time
from contextlib import contextmanager

from tests.deploy.files import DEPLOY, run
from tests.end_to_end.drill.services import repeating
from tests.programs import program

RULES = DEPLOY / "prometheus/alerts.yml"
INTERVAL_S = 5


@contextmanager
def no_critical_alert(site):
    """promtool's clock starts at 0, so moments are shifted. A slow scrape counts for all the intervals that it took."""
    named, began_s, scrapes = set(re.findall(r"\w+", RULES.read_text())), time.time(), []

    def scrape():
        values = {}
        for node in site.founders:
            values[f'up{{job="garbagetruck",instance="{node}"}}'] = 1
            for name, labels, value, *_ in (each for each in site.scrape(node) if each.name in named):
                own = ",".join(f"{key}={json.dumps(text)}" for key, text in labels.items())
                is_moment = value and name.endswith(("timestamp_seconds", "start_time_seconds"))
                values[f'{name}{{job="garbagetruck",instance="{node}",{own}}}'] = value - began_s * bool(is_moment)
        scrapes.extend([values] * (int((time.time() - began_s) / INTERVAL_S) + 1 - len(scrapes)))

    with repeating(INTERVAL_S / 2, scrape):
        yield
    series = [
        {"series": name, "values": " ".join(f"{each[name]:f}" if name in each else "stale" for each in scrapes)}
        for name in set().union(*scrapes)
    ]
    end = f"{(len(scrapes) - 1) * INTERVAL_S}s"
    checks = [
        {"expr": f'max_over_time(ALERTS{{severity="critical",alertstate="firing"}}[{end}])', "exp_samples": []},
        {"expr": "sum(garbagetruck_ready)", "exp_samples": [{"value": 3}]},
    ]
    test = {"input_series": series, "promql_expr_test": [each | {"eval_time": end} for each in checks]}
    replay = {"rule_files": [str(RULES)], "evaluation_interval": f"{INTERVAL_S}s"}
    (site.folder / "replay.yml").write_text(json.dumps(replay | {"tests": [test | {"interval": f"{INTERVAL_S}s"}]}))
    run(program("promtool"), "test", "rules", site.folder / "replay.yml")

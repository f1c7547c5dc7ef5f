"""The alert rules and the Grafana board that ship."""

import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.programs import program
from tests.unit.observe.metered_node import World, exercise, names_of

ROOT = Path(__file__).parents[3]
RULES = ROOT / "deploy" / "prometheus" / "alerts.yml"
ALERTS = yaml.safe_load(RULES.read_bytes())["groups"][0]["rules"]
BOARD = json.loads((ROOT / "deploy" / "grafana" / "garbagetruck.json").read_bytes())
QUERIES = [target["expr"] for panel in BOARD["panels"] for target in panel["targets"]]
EXPRESSIONS = " ".join(alert["expr"] for alert in ALERTS)
MONITORING = (ROOT / "docs" / "monitoring.md").read_text(encoding="utf-8")


def test_a_node_has_every_metric_that_the_rules_and_the_board_name():
    world = World()
    exercise(world)
    named = set(re.findall(r"(?:garbagetruck|grpc_server)_\w+", f"{EXPRESSIONS} {BOARD}"))
    assert len(named) > 30
    assert named <= names_of(world) | set(re.findall(r"\w+_bucket", world.text()))


def test_every_alert_says_what_to_do_and_is_in_the_manual_with_its_severity():
    for alert in ALERTS:
        assert alert["annotations"].keys() == {"summary", "description"}
        mark = {"critical": "**", "warning": " "}[alert["labels"]["severity"]]
        assert alert["alert"].replace("GarbageTruck", mark) in MONITORING


def test_whatever_the_metrics_page_asks_to_alert_on_has_an_alert():
    page = (ROOT / "docs" / "metrics.md").read_text(encoding="utf-8")
    asked = re.findall(r"^\| `(\w+)` \|.*\bAlert (?:on|above)", page, re.MULTILINE)
    assert len(asked) > 5
    assert [name for name in asked if name not in EXPRESSIONS] == []


def promtool(*arguments):
    ran = subprocess.run([program("promtool"), *arguments], capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr


@pytest.mark.long
def test_prometheus_accepts_the_manuals_configuration_and_every_query(tmp_path):
    board = [{"record": f"q{at}", "expr": each.replace("$__rate_interval", "1m")} for at, each in enumerate(QUERIES)]
    (tmp_path / "alerts.yml").write_text(json.dumps({"groups": [{"name": "all", "rules": ALERTS + board}]}))
    (tmp_path / "prometheus.yml").write_text(MONITORING.split("```")[1].removeprefix("yaml"))
    promtool("check", "config", tmp_path / "prometheus.yml")


def nodes(up):
    """Three nodes, of which all but `up` stop after a minute."""
    return {
        f'{name}{{job="prod",instance="n{number}"}}': "1+0x60" if number < up else down
        for number in range(3)
        for name, down in (("up", "1 0+0x59"), ("garbagetruck_ready", "1 stale"))
    }


def keeps(limit=100, used=10, forgotten="0+0x60"):
    series = {"limit_bytes": f"{limit}+0x60", "used_bytes": f"{used}+0x60", "forgotten_total": forgotten}
    return {f"garbagetruck_keeps_{name}": values for name, values in series.items()}


@pytest.mark.long
@pytest.mark.parametrize(
    ("series", "firing"),
    [
        ({'up{job="other"}': "0+0x60"}, []),
        (nodes(up=2), ["NodeDown"]),
        (nodes(up=1), ["NodeDown", "MajorityDown"]),
        (nodes(up=0), ["NodeDown", "MajorityDown", "NotScraped"]),
        ({'up{job="garbagetruck"}': "0+0x60"}, ["NodeDown", "MajorityDown"]),
        ({"garbagetruck_credential_expiry_timestamp_seconds": "2000000+0x60"}, ["CredentialExpiresIn30Days"]),
        ({"garbagetruck_credential_expiry_timestamp_seconds": "60+0x60"}, ["CredentialExpiresIn7Days"]),
        ({"garbagetruck_access_last_refusal_timestamp_seconds": "0+60x60"}, ["CallersRefused"]),
        ({f'garbagetruck_access_info{{digest="{each}"}}': "1+0x60" for each in "ab"}, ["GrantsDiffer"]),
        (keeps(used=69), []),
        (keeps(used=71), ["KeepsFilling"]),
        (keeps(used=100, forgotten="0+5x60"), ["KeepsFilling", "KeepsForgotten"]),
        (keeps(forgotten="9+0x29 0 9+0x30"), []),
        (keeps(limit=0, used=0, forgotten="0+0x29 9+0x30"), ["KeepsNotRemembered"]),
        ({"garbagetruck_cleanups_containing_keeps": "1+0x60"}, ["OrphansContainKeeps"]),
    ],
)
def test_an_outage_fires_its_alerts_and_no_others(tmp_path, series, firing):
    expected = [{"labels": f'{{alertname="GarbageTruck{name}"}}', "value": 1} for name in firing]
    query = 'group by (alertname) (ALERTS{alertstate="firing"})'
    case = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in (nodes(up=3) | series).items()],
        "promql_expr_test": [{"expr": query, "eval_time": "45m", "exp_samples": expected}],
    }
    (tmp_path / "case.yml").write_text(json.dumps({"rule_files": [str(RULES)], "tests": [case]}))
    promtool("test", "rules", tmp_path / "case.yml")

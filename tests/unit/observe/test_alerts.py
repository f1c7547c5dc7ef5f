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
MONITORING = (ROOT / "docs/operations/monitoring.md").read_text(encoding="utf-8")


def test_rules_and_dashboard_use_existing_metrics():
    world = World()
    exercise(world)
    named = set(re.findall(r"(?:garbagetruck|grpc_server)_\w+", f"{EXPRESSIONS} {BOARD}"))
    assert len(named) > 30
    assert named <= names_of(world) | set(re.findall(r"\w+_bucket", world.text()))


def test_every_alert_is_annotated_and_documented():
    for alert in ALERTS:
        assert alert["annotations"].keys() == {"summary", "description"}
        mark = {"critical": "**", "warning": " "}[alert["labels"]["severity"]]
        assert alert["alert"].replace("GarbageTruck", mark) in MONITORING


def test_no_rule_and_no_panel_counts_the_polls_of_workers():
    selectors = re.findall(r"grpc_server_\w+(\{[^}]*\})?", " ".join([EXPRESSIONS, *QUERIES]))
    assert selectors
    assert all('grpc_method!="Poll"' in each for each in selectors)


def promtool(*arguments):
    ran = subprocess.run([program("promtool"), *arguments], capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr


@pytest.mark.long
def test_promtool_accepts_config_and_queries(tmp_path):
    board = [{"record": f"q{at}", "expr": each.replace("$__rate_interval", "1m")} for at, each in enumerate(QUERIES)]
    (tmp_path / "alerts.yml").write_text(json.dumps({"groups": [{"name": "all", "rules": ALERTS + board}]}))
    (tmp_path / "prometheus.yml").write_text(MONITORING.split("```")[1].removeprefix("yaml"))
    promtool("check", "config", tmp_path / "prometheus.yml")


def nodes(up, *, vanish=False, job="prod", members="3+0x60"):
    """Three nodes, of which all but `up` stop after a minute. If they vanish, Prometheus loses their targets, too."""
    series = (
        ("up", "1+0x60", "1 stale" if vanish else "1 0+0x59"),
        ("garbagetruck_ready", "1+0x60", "1 stale"),
        ("garbagetruck_members", members, "3 stale"),
    )
    return {
        f'{name}{{job="{job}",instance="n{number}"}}': running if number < up else stopped
        for number in range(3)
        for name, running, stopped in series
    }


def replaced_pod():
    """It comes back under another address after two minutes."""
    return {f'{name}{{job="prod",instance="new"}}': "_ _ _ 1+0x57" for name in ("up", "garbagetruck_ready")}


def of_n0(name, values):
    return {f'garbagetruck_{name}{{job="prod",instance="n0"}}': values}


def certificate(left_h, lifetime_h):
    """The time that it has left stays the same."""
    expiry = of_n0("credential_expiry_timestamp_seconds", f"{left_h * 3_600}+60x60")
    return expiry | of_n0("credential_lifetime_seconds", f"{lifetime_h * 3_600}+0x60")


def carts(leader="n0", **values):
    labels = f'{{job="prod",instance="{leader}",handler="carts"}}'
    return {f"garbagetruck_handler_{name}{labels}": each for name, each in values.items()}


def history(lag="0+0x60", leads=1, gap="0+0x60"):
    series = {
        "history_lag_seconds": lag,
        "server_is_leader": f"{leads}+0x60",
        "history_last_gap_timestamp_seconds": gap,
    }
    return {f'garbagetruck_{name}{{job="prod",instance="n0"}}': values for name, values in series.items()}


def keeps(limit=100, used=10, forgotten="0+0x60", reach_h=1):
    series = {"limit_bytes": f"{limit}+0x60", "used_bytes": f"{used}+0x60", "forgotten_total": forgotten}
    series["reach_seconds"] = f"{reach_h * 3_600}+0x60"
    return {f"garbagetruck_keeps_{name}": values for name, values in series.items()}


def store(free, *, floor=0, trash=0, failing="0+0x60"):
    """A disk of 100 bytes. Without `trash`, that is not measured."""
    sizes = {"store_free": free, "store_size": 100, "store_floor": floor, "trash": trash}
    series = {f"{name}_bytes": f"{size}+0x60" for name, size in sizes.items() if size is not None}
    labels = '{job="prod",instance="n0",handler="file",store="uploads"}'
    return {f"garbagetruck_{name}{labels}": each for name, each in (series | {"trash_purge_failing": failing}).items()}


def inodes(free, *, size=100, floor=0, trash_entries=0, failing="0+0x60"):
    labels = '{job="prod",instance="n0",handler="file",store="uploads"}'
    counts = {"store_free_inodes": free, "store_size_inodes": size, "trash_entries": trash_entries}
    series = {f"garbagetruck_{name}{labels}": f"{each}+0x60" for name, each in counts.items()}
    return store(50, floor=floor, failing=failing) | series


def overdue(leads=1, **ages):
    """A hold is intended, so it does not count as stuck."""
    name = 'garbagetruck_{}_seconds{{job="prod",instance="n0",namespace="shop",reason="{}"}}'
    stuck = {name.format("stuck", reason): values for reason, values in ages.items() if reason != "hold"}
    return history(leads=leads) | {name.format("overdue", reason): values for reason, values in ages.items()} | stuck


def elections(changes, restarted=0):
    """All three nodes see the changes, and some of them were restarted seven minutes ago."""
    series = {}
    for number in range(3):
        labels = f'{{job="prod",instance="n{number}"}}'
        series[f"garbagetruck_server_leader_changes_seen_total{labels}"] = changes
        series[f"process_start_time_seconds{labels}"] = "0+0x37 2280+0x22" if number < restarted else "0+0x60"
    return series


def commits(slow):
    """Of 1,000 a minute, this many take longer than 256 ms, and the rest nearly as long."""
    buckets = {"0.128": 0, "0.256": 1_000 - slow, "0.512": 1_000, "+Inf": 1_000}
    return {f'garbagetruck_commit_latency_seconds_bucket{{le="{le}"}}': f"0+{n}x60" for le, n in buckets.items()}


def calls(code, values="0+50x60", *, reason="", method="Acquire", kind="unary"):
    """These calls end beside 1,000 good ones a minute."""
    name = (
        'grpc_server_handled_total{{grpc_service="garbagetruck.v1.S",grpc_type="{}",grpc_method="{}",grpc_code="{}"}}'
    )
    series = {name.format("unary", "Acquire", "OK"): "0+1000x60", name.format(kind, method, code): values}
    return series | ({f'garbagetruck_server_proposals_failed_total{{reason="{reason}"}}': values} if reason else {})


@pytest.mark.long
@pytest.mark.parametrize(
    ("series", "firing"),
    [
        ({'up{job="other"}': "0+0x60"}, []),
        (nodes(up=2), ["NodeDown"]),
        (nodes(up=1), ["NodeDown", "MajorityDown"]),
        (nodes(up=1) | {'garbagetruck_server_is_leader{job="prod"}': "1+0x60"}, ["NodeDown"]),
        (nodes(up=0), ["NodeDown", "MajorityDown", "NotScraped"]),
        ({'up{job="garbagetruck"}': "0+0x60"}, ["NodeDown", "MajorityDown"]),
        (nodes(up=2, vanish=True), ["NodeMissing"]),
        (nodes(up=2, vanish=True) | replaced_pod(), []),
        (nodes(up=2, vanish=True, members="3 2+0x59"), []),
        (nodes(up=0, vanish=True), ["NotScraped"]),
        (nodes(up=0, vanish=True) | nodes(up=3, job="staging"), ["NotScraped"]),
        (of_n0("checks_failing", "1+0x60"), ["NodeSick"]),
        (of_n0("checks_failing", "1 0 " * 30), ["NodeSick"]),
        (of_n0("checks_failing", "0+0x43 2 0"), []),
        (of_n0("peers_connected", "1+0x60"), ["NodeSick"]),
        (of_n0("peers_connected", "2+0x60"), []),
        (of_n0("peers_connected", "1+0x60") | nodes(up=2), ["NodeDown"]),
        (of_n0("storage_low", "1+0x60"), ["DiskAlmostFull"]),
        (carts(workers="0+0x60", cleanups_without_worker="0+0x60"), []),
        (carts(workers="0+0x60", cleanups_without_worker="5+0x60"), ["WorkerAbsent"]),
        (carts(workers="0+0x40 1+0x20", cleanups_without_worker="5+0x40 0+0x20"), []),
        (
            carts(workers="0+0x39 stale", cleanups_without_worker="5+0x39 stale")
            | carts("n1", workers="_x40 0+0x20", cleanups_without_worker="_x40 5+0x20"),
            ["WorkerAbsent"],
        ),
        (carts(workers="0+0x60", cleanups_without_worker="5+0x60", discards_when_absent="1+0x60"), []),
        (carts(workers="9+0x60", absent_hosts="1+0x60", discards_when_absent="1+0x60"), []),
        (carts(workers="9+0x60", absent_hosts="1+0x60", discards_when_absent="0+0x60"), ["HostsAbsent"]),
        (carts(workers="9+0x60", cleanups_without_worker="5+0x60", absent_hosts="1+0x60"), ["HostsAbsent"]),
        (carts(workers="9+0x60", cleanups_without_worker="_x30 5+0x30", absent_hosts="0+0x29 1+0x30"), []),
        (carts(workers="0+0x60", cleanups_without_worker="5+0x60", absent_hosts="1+0x60"), ["WorkerAbsent"]),
        ({'garbagetruck_store_unusable{handler="file",cause="differs"}': "_x40 1+0x20"}, ["StoreUnusable"]),
        ({'garbagetruck_store_unusable{handler="file",cause="unreachable"}': "_x43 1 stale"}, []),
        ({'garbagetruck_handlers_info{digest="a"}': "1+0x60", 'garbagetruck_handlers_info{digest=""}': "1+0x60"}, []),
        ({"garbagetruck_handlers_file_invalid": "1+0x60"}, ["HandlersFileInvalid"]),
        ({f'garbagetruck_handlers_info{{digest="{each}"}}': "1+0x60" for each in "ab"}, ["HandlersDiffer"]),
        ({"garbagetruck_credential_expiry_timestamp_seconds": "2000000+0x60"}, ["CredentialExpiresIn30Days"]),
        ({"garbagetruck_credential_expiry_timestamp_seconds": "200000+0x60"}, ["CredentialExpiresIn7Days"]),
        (
            {"garbagetruck_credential_expiry_timestamp_seconds": "60+0x60"},
            ["CredentialExpiresIn7Days", "CredentialExpiresIn1Day"],
        ),
        (certificate(0.3, 1), []),
        (certificate(7, 24), []),
        (certificate(29 * 24, 90 * 24), []),
        (certificate(5, 24), ["CredentialExpiresIn30Days"]),
        (certificate(3, 24), ["CredentialExpiresIn7Days"]),
        (certificate(2, 24), ["CredentialExpiresIn7Days", "CredentialExpiresIn1Day"]),
        (certificate(8 * 24, 365 * 24), ["CredentialExpiresIn30Days"]),
        (inodes(9), ["StoreAlmostFull"]),
        (inodes(4, floor=5, trash_entries=7), []),
        (inodes(2, floor=5, trash_entries=7), ["StoreAlmostFull"]),
        (inodes(0, size=0), []),
        (overdue(due="0+60x60"), ["OrphansNotReclaimed"]),
        (overdue(due="0+60x60", leads=0), []),
        (overdue(paused="0+60x60"), []),
        (overdue(hold="9e7+60x60"), []),
        (overdue(backoff="9000 stale " * 30, claim="stale 9000 " * 30), ["OrphansNotReclaimed"]),
        (overdue(due="_x43 9e7 9e7 stale"), []),
        ({"garbagetruck_access_last_refusal_timestamp_seconds": "0+60x60"}, ["CallersRefused"]),
        ({f'garbagetruck_access_info{{digest="{each}"}}': "1+0x60" for each in "ab"}, ["GrantsDiffer"]),
        (keeps(used=69), []),
        (keeps(used=71), ["KeepsFilling"]),
        (keeps(used=100, forgotten="0+5x60"), ["KeepsFilling", "KeepsForgotten"]),
        (keeps(used=100, forgotten="0+5x60", reach_h=120), []),
        (keeps(used=80, reach_h=40), []),
        (keeps(used=80, reach_h=38), ["KeepsFilling"]),
        (store(11), []),
        (store(9, trash=50), ["StoreAlmostFull"]),
        (store(9, trash=None), ["StoreAlmostFull"]),
        (store(4, floor=5, trash=50), []),
        (store(4, floor=5, trash=50, failing="1 1 0 " * 20), ["StoreAlmostFull", "PurgesFail"]),
        (store(4, floor=5, trash=50, failing="0+0x39 1 1 0+0x19"), []),
        (inodes(4, floor=5, trash_entries=7, failing="1+0x60"), ["StoreAlmostFull", "PurgesFail"]),
        (store(1, floor=5, trash=50), ["StoreAlmostFull"]),
        (store(5, floor=5, trash=2), ["StoreAlmostFull"]),
        (store(15, floor=20, trash=1), ["StoreBelowFloor"]),
        (store(15, floor=20, trash=None), []),
        (store(50, failing="1 1 0 " * 20), ["PurgesFail"]),
        (store(50, failing="0+0x39 1 1 0+0x19"), []),
        (elections("0+0x36 1 2 3 4+0x20"), ["FrequentElections"]),
        (elections("0+0x36 1 2 3+0x21"), []),
        (elections("0+0x36 1 2 3 4+0x20", restarted=3), []),
        (elections("0+1x60", restarted=3), ["FrequentElections"]),
        (commits(slow=20), ["CommitsSlow"]),
        (commits(slow=5), []),
        ({"garbagetruck_cluster_clock_speed_ratio": "0.76+0x60"}, ["ClockSlow"]),
        ({"garbagetruck_cluster_clock_speed_ratio": "0.98+0x42 0.2 0.2 0.2"}, []),
        (calls("INTERNAL"), ["CallsFail"]),
        (calls("DeadlineExceeded"), ["CallsFail"]),
        (calls("UNAVAILABLE", reason="Overloaded"), ["CallsFail"]),
        (calls("INTERNAL", "0+5x60"), []),
        (calls("UNAVAILABLE"), []),
        (calls("FAILED_PRECONDITION"), []),
        (calls("RESOURCE_EXHAUSTED", reason="MemoryLow"), []),
        (calls("UNAVAILABLE", "0+0x41 900+0x19", reason="NoLeader"), []),
        (calls("DEADLINE_EXCEEDED", method="Poll"), []),
        (calls("DEADLINE_EXCEEDED", method="Watch", kind="server_stream"), []),
        (keeps(forgotten="9+0x29 0 9+0x30"), []),
        (keeps(limit=0, used=0, forgotten="0+0x29 9+0x30"), ["KeepsNotRemembered"]),
        (history(lag="400+0x60", leads=1), ["HistoryLags"]),
        (history(lag="400+0x60", leads=0), []),
        (history(gap="0+0x29 1800+0x30"), ["HistoryHasGap"]),
        (history(), []),
        ({"garbagetruck_cleanups_containing_keeps": "1+0x60"}, ["OrphansContainKeeps"]),
    ],
)
def test_an_outage_fires_its_alerts_and_no_others(tmp_path, series, firing):
    expected = [{"labels": f'{{alertname="GarbageTruck{name}"}}', "value": 1} for name in firing]
    evaluates(tmp_path, nodes(up=3) | series, 'group by (alertname) (ALERTS{alertstate="firing"})', expected)


@pytest.mark.long
@pytest.mark.parametrize(("bytes_a_minute", "fires"), [(40, True), (30, False)])
def test_a_new_rush_of_keeps_is_foreseen(tmp_path, bytes_a_minute, fires):
    """The memory covers a year so far. 35 bytes a minute would fill it in two days."""
    series = {"limit_bytes": "100000+0x90", "used_bytes": f"80000+{bytes_a_minute}x90", "reach_seconds": "3e7+60x90"}
    series = {f"garbagetruck_keeps_{name}": values for name, values in series.items()}
    query = 'count(ALERTS{alertname="GarbageTruckKeepsFilling",alertstate="firing"})'
    evaluates(tmp_path, series, query, [{"labels": "{}", "value": 1}] * fires, at="80m")


def scraped(series, *, honors_labels):
    """Without `honor_labels`, the pod's namespace takes the place of ours."""
    label = "namespace=" if honors_labels else 'namespace="apps",exported_namespace='
    return {name.replace("namespace=", label): values for name, values in series.items()}


@pytest.mark.long
@pytest.mark.parametrize("honors_labels", [True, False])
def test_the_alert_on_overdue_things_names_the_namespace_and_the_reason(tmp_path, honors_labels):
    other = {'garbagetruck_overdue_seconds{job="prod",instance="n0",namespace="mail",reason="backoff"}': "400+0x60"}
    both = scraped(overdue(paused="3600+60x60") | other, honors_labels=honors_labels)
    series = [{"series": name, "values": values} for name, values in both.items()]
    exported = {} if honors_labels else {"exported_namespace": "shop"}
    expected = {
        "exp_labels": {"job": "prod", "namespace": "shop", "severity": "warning"} | exported,
        "exp_annotations": {
            "summary": "Something in namespace shop of prod has been due for 1h 30m 0s, and is not deleted",
            "description": "It waits for: paused; see `garbagetruck status` and docs/operations/stuck-cleanups.md.",
        },
    }
    alert = {"eval_time": "30m", "alertname": "GarbageTruckOrphansNotReclaimed", "exp_alerts": [expected]}
    case = {"interval": "1m", "input_series": series, "alert_rule_test": [alert]}
    (tmp_path / "case.yml").write_text(json.dumps({"rule_files": [str(RULES)], "tests": [case]}))
    promtool("test", "rules", tmp_path / "case.yml")


@pytest.mark.long
def test_the_alert_on_overdue_things_survives_one_job_in_two_projects(tmp_path):
    series = {}
    for project in ("apps", "staging"):
        target = f'job="prod",instance="{project}-0",namespace="{project}"'
        series[f"garbagetruck_server_is_leader{{{target}}}"] = "1+0x60"
        series[f'garbagetruck_stuck_seconds{{{target},exported_namespace="shop",reason="due"}}'] = "4000+0x60"
    query = 'count(ALERTS{alertname="GarbageTruckOrphansNotReclaimed",alertstate="firing"})'
    evaluates(tmp_path, series, query, [{"labels": "{}", "value": 1}])


def evaluates(folder, series, query, expected, at="45m"):
    case = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"expr": query, "eval_time": at, "exp_samples": expected}],
    }
    (folder / "case.yml").write_text(json.dumps({"rule_files": [str(RULES)], "tests": [case]}))
    promtool("test", "rules", folder / "case.yml")


def panel(title):
    (query,) = (target["expr"] for each in BOARD["panels"] if each["title"] == title for target in each["targets"])
    return query.replace("$job", "prod").replace("$__rate_interval", "5m")


@pytest.mark.long
@pytest.mark.parametrize(("up", "vanish"), [(3, False), (2, False), (2, True), (0, False)])
def test_the_board_counts_nodes_that_are_down_or_gone(tmp_path, up, vanish):
    evaluates(tmp_path, nodes(up, vanish=vanish), panel("Nodes down"), [{"labels": "{}", "value": 3 - up}])


@pytest.mark.long
@pytest.mark.parametrize("honors_labels", [True, False])
def test_the_board_names_our_namespaces(tmp_path, honors_labels):
    sizes = {
        f'garbagetruck_cleanup_{fate}_bytes_total{{job="prod",instance="n0",namespace="shop",handler="file"}}': "7+0x60"
        for fate in ("deleted", "trashed")
    }
    series = scraped(overdue(paused="7+0x60") | sizes, honors_labels=honors_labels)
    queries = [each for each in QUERIES if "by (namespace" in each]
    assert len(queries) == 3
    for query in queries:
        by_namespace = f"sum by (namespace) ({query.replace('$job', 'prod')})"
        evaluates(tmp_path, series, by_namespace, [{"labels": '{namespace="shop"}', "value": 7}])


@pytest.mark.long
def test_scrape_skew_does_not_show_as_lag(tmp_path):
    """Both apply 100 entries a minute, and n1 was last scraped a minute before n0."""
    series = {
        f'garbagetruck_server_proposals_{name}_total{{job="prod",instance="{node}"}}': f"{first}+100x{minutes}"
        for node, minutes in (("n0", 45), ("n1", 44))
        for name, first in (("committed", 7 if node == "n0" else 0), ("applied", 0))
    }
    expected = [{"labels": f'{{job="prod",instance="{node}"}}', "value": n} for node, n in (("n0", 7), ("n1", 0))]
    evaluates(tmp_path, series, panel("Entries behind"), expected)


@pytest.mark.long
@pytest.mark.parametrize("number", [0, 3])
def test_things_in_doubt_are_not_forgotten(tmp_path, number):
    series = {"garbagetruck_resources_in_doubt": f"{number}+0x30"}
    query = 'count(ALERTS{alertname="GarbageTruckThingsInDoubt",alertstate="firing"})'
    evaluates(tmp_path, series, query, [{"labels": "{}", "value": 1}] * bool(number), at="20m")


@pytest.mark.long
@pytest.mark.parametrize(
    ("metric", "alert"), [("blocked", "PlaceBlocked"), ("values_awaiting_approval", "ApprovalNeeded")]
)
@pytest.mark.parametrize(("values", "fires"), [("0+0x30", False), ("1+0x30", True), ("1+0x15 0+0x15", False)])
def test_place_that_needs_a_person_raises_an_alert(tmp_path, metric, alert, values, fires):
    series = {f'garbagetruck_place_{metric}{{handler="app",place="photos"}}': values}
    query = f'count(ALERTS{{alertname="GarbageTruck{alert}",alertstate="firing",place="photos"}})'
    evaluates(tmp_path, series, query, [{"labels": "{}", "value": 1}] * fires, at="20m")

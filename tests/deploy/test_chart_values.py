"""What the chart's values render."""

import json
import tomllib

import pytest
import yaml

from garbagetruck.cluster.config.loading import load_settings
from tests.deploy.files import DEPLOY, rendered, run
from tests.programs import program

pytestmark = [pytest.mark.long, pytest.mark.deploy]

FILE_HANDLER = '[handlers.file]\\nroots = [\\n  \\"/a\\",\\n]\\n'
LOG = '[log]\\nlevel = \\"info\\"\\n'


def objects(values="", *flags):
    return rendered("truck", DEPLOY / "helm", "--values=-", "--set=image.repository=example", *flags, input=values)


def template(values="", *flags):
    return objects(values, *flags)["StatefulSet", "truck"]["spec"]["template"]


def pod(values=""):
    return template(values)["spec"]


@pytest.mark.parametrize(("found", "upgrade"), [(True, False), (False, False), (True, True)])
def test_only_install_bootstraps_cluster(found, upgrade, tmp_path):
    made = objects(f"found: {found}", f"--is-upgrade={upgrade}")
    files, founds = made["ConfigMap", "truck"]["data"], found and not upgrade
    (tmp_path / "node.toml").write_text(files["node.toml"])
    variables = {each["name"]: each.get("value", "truck-0") for each in pod()["containers"][0]["env"]}
    settings = load_settings(tmp_path / "node.toml", variables).settings
    assert not settings.api_tls.listen.is_loopback
    assert files["founders"] == ("truck-0 truck-1 truck-2" if founds else "")
    assert ("initial_grace_min" in files["node.toml"]) == (("Role", "truck-founders") in made) == founds


def test_only_startup_settings_restart_pods():
    before = template(f'config: "{LOG}"')
    assert template(f'config: "# files\\n{FILE_HANDLER}\\n{LOG}{FILE_HANDLER}"\nfound: true\nreplicas: 5') == before
    assert template(f'config: "{FILE_HANDLER}{LOG.replace("info", "debug")}"') != before
    assert template(f'config: "{LOG}"\nconsoleHosts: [a]') != before


def test_rollout_waits_for_address_caches():
    assert objects()["StatefulSet", "truck"]["spec"]["minReadySeconds"] == 35
    with pytest.raises(AssertionError, match="minReadySeconds is missing"):
        objects("minReadySeconds: null")


@pytest.mark.parametrize(("written", "tag"), [("20270101", "20270101"), ("0", "0"), ('"1.10"', "1.10")])
def test_numeric_values_render_unchanged(written, tag):
    made = template(f"image: {{tag: {written}}}\npodAnnotations: {{port: {written}}}")
    assert made["spec"]["containers"][0]["image"] == f"example:{tag}"
    assert made["metadata"]["annotations"]["port"] == tag


@pytest.mark.parametrize("written", ["1.10", "123456789012345678901"])
def test_possibly_truncated_number_is_refused(written):
    with pytest.raises(AssertionError, match=r"image\.tag was read as the number .* put it in quotes"):
        pod(f"image: {{tag: {written}}}")


def test_secrets_are_readable_without_a_group():
    made = pod("podSecurityContext: {fsGroup: null}")
    assert "fsGroup" not in made["securityContext"]
    assert [each["secret"]["defaultMode"] for each in made["volumes"] if "secret" in each] == [0o444]


def test_the_headless_service_lists_every_port_of_a_pod():
    listed = {each["port"] for each in objects()["Service", "truck-members"]["spec"]["ports"]}
    assert listed == {each["containerPort"] for each in pod()["containers"][0]["ports"]}


def test_nodes_get_a_token_only_on_request():
    made = [pod(), pod("serviceAccount: {create: true, mountToken: true}")]
    accounts = [(each["serviceAccountName"], each["automountServiceAccountToken"]) for each in made]
    assert accounts == [("default", False), ("truck", True)]
    assert "founding" not in [each["name"] for each in made[0]["containers"][0]["volumeMounts"]]


def test_monitoring_objects_are_made_only_on_request():
    assert {kind for kind, _ in objects()} & {"PodMonitor", "PrometheusRule"} == set()
    made = objects("monitoring: {podMonitor: true, prometheusRule: true, labels: {release: 20270101}}")
    monitor, rule = made["PodMonitor", "truck"], made["PrometheusRule", "truck"]
    assert monitor["metadata"]["labels"]["release"] == rule["metadata"]["labels"]["release"] == "20270101"
    assert rule["spec"] == yaml.safe_load((DEPLOY / "prometheus/alerts.yml").read_text())
    assert monitor["spec"]["selector"]["matchLabels"] == template()["metadata"]["labels"]
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    assert {"name": endpoint["port"], "containerPort": 7201} in pod()["containers"][0]["ports"]
    assert endpoint["relabelings"][0]["replacement"] == "garbagetruck/default/truck"
    assert (endpoint["scheme"], endpoint["tlsConfig"]["serverName"]) == ("https", "truck.default.svc")
    assert endpoint["authorization"]["credentials"] == {"name": "truck-monitor", "key": "monitor.token"}
    assert endpoint["tlsConfig"]["ca"]["secret"] == {"name": "truck-monitor", "key": "api-ca.pem"}


def test_restore_restarts_no_pod_and_tells_the_nodes():
    values = "restoring: true\nincarnation: 2\nclusterId: truck-1a2b"
    assert template(values) == template()
    files = objects(values)["ConfigMap", "truck"]["data"]
    cluster = tomllib.loads(files["node.toml"])["cluster"]
    assert (cluster["id"], cluster["incarnation"], "restoring" in files) == ("truck-1a2b", 2, True)


@pytest.mark.parametrize("values", ["incarnation: two", "incarnation: 0", "previousUser: 'a; reboot'"])
def test_value_that_must_be_a_number_is_checked(values):
    with pytest.raises(AssertionError, match=rf"{values.partition(':')[0]} is .*; write the number"):
        objects(values)


def test_applications_get_the_address_of_every_pod():
    endpoints = objects("replicas: 5")["ConfigMap", "truck-client"]["data"]["GARBAGETRUCK_ENDPOINTS"]
    assert endpoints.split(",") == [f"truck-{number}.truck-members.default.svc:7601" for number in range(5)]


@pytest.mark.parametrize("ids", ["null", "{runAsUser: null, runAsGroup: null, fsGroup: null}"])
def test_null_leaves_the_user_to_the_platform(ids):
    made = pod(f"podSecurityContext: {ids}")
    assert "10001" not in json.dumps(made)
    assert made["securityContext"] == {
        "runAsNonRoot": True,
        "seccompProfile": {"type": "RuntimeDefault"},
        "fsGroupChangePolicy": "OnRootMismatch",
    }
    assert [each["secret"]["defaultMode"] for each in made["volumes"] if "secret" in each] == [0o444]


def test_rendering_is_repeatable_and_leaves_the_record_alone():
    values = "found=true,image.repository=a,serviceAccount.create=true,monitoring.podMonitor=true,podLabels.a=b"
    first, second = (run(program("helm"), "template", "truck", DEPLOY / "helm", "--set", values) for _ in range(2))
    assert first == second
    assert "helm.sh/hook" not in first
    made = objects("", "--namespace=apps", f"--set={values}")
    assert {each["metadata"]["namespace"] for each in made.values()} == {"apps"}
    assert ("ConfigMap", "truck-founders") not in made


@pytest.mark.parametrize(
    ("values", "flags", "waits"),
    [
        ("", (), True),
        ("found: true", (), False),
        ("restoring: true", (), False),
        ("incarnation: 2", (), False),
        ("", ("--is-upgrade",), False),
    ],
)
def test_pods_wait_only_while_found_may_still_come(values, flags, waits):
    assert ("may-found-later" in objects(values, *flags)["ConfigMap", "truck"]["data"]) == waits


def test_sidecar_starts_before_a_restore_and_other_containers_follow_the_node():
    proxy = {"name": "proxy", "image": "a", "restartPolicy": "Always", "securityContext": {"runAsUser": 1_000_680_000}}
    logs = {"name": "logs", "image": "b", "args": ["{{ .Release.Name }}"]}
    made = pod(json.dumps({"extraContainers": [logs, proxy]}))
    assert made["initContainers"] == [proxy, *pod()["initContainers"]]
    assert made["containers"] == [*pod()["containers"], logs]


@pytest.mark.parametrize(
    ("values", "cause"),
    [
        ("extraContainers: [proxy]", "give each a name and an image"),
        ("extraContainers: [{name: proxy}]", "give each a name and an image"),
        ("extraContainers: [{name: found, image: a}]", "the name found, which the chart uses itself"),
        ("podLabels: {app.kubernetes.io/name: a}", "podLabels has app.kubernetes.io/name"),
    ],
)
def test_addition_that_would_break_the_pod_is_refused(values, cause):
    with pytest.raises(AssertionError, match=cause):
        objects(values)


def test_workload_identity_gets_its_label_and_annotations_as_text():
    account = "serviceAccount: {create: true, annotations: {eks.amazonaws.com/token-expiration: 86400}}"
    made = objects(f"{account}\npodLabels: {{azure.workload.identity/use: true}}")
    assert made["ServiceAccount", "truck"]["metadata"]["annotations"] == {"eks.amazonaws.com/token-expiration": "86400"}
    spec = made["StatefulSet", "truck"]["spec"]
    labels = spec["template"]["metadata"]["labels"]
    assert labels == spec["selector"]["matchLabels"] | {"azure.workload.identity/use": "true"}
    assert spec["selector"] == objects()["StatefulSet", "truck"]["spec"]["selector"]


def test_new_identity_restarts_the_pods():
    """A cloud reads the account's annotations when a pod is created."""
    assert template("serviceAccount: {create: true, annotations: {a: b}}") != template("serviceAccount: {create: true}")

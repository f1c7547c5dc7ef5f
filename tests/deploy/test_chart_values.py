"""What the chart's values render."""

import shutil

import pytest

from garbagetruck.cluster.config.loading import load_settings
from tests.deploy.files import DEPLOY, RELEASED_CHART, rendered

pytestmark = [pytest.mark.long, pytest.mark.deploy]

FILE_HANDLER = '[handlers.file]\\nroots = [\\n  \\"/a\\",\\n]\\n'
LOG = '[log]\\nlevel = \\"info\\"\\n'


def objects(values="", *flags, chart=DEPLOY / "helm"):
    return rendered("truck", chart, "--values=-", "--set=image.repository=example", *flags, input=values)


def template(values="", *flags, **options):
    return objects(values, *flags, **options)["StatefulSet", "truck"]["spec"]["template"]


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
    assert (settings.cluster.initial_grace_ms_min == 900_000) == (("Role", "truck-founders") in made) == founds


def test_only_startup_settings_restart_pods():
    before = template(f'config: "{LOG}"')
    assert template(f'config: "# files\\n{FILE_HANDLER}\\n{LOG}{FILE_HANDLER}"\nfound: true\nreplicas: 5') == before
    assert template(f'config: "{FILE_HANDLER}{LOG.replace("info", "debug")}"') != before
    assert template(f'config: "{LOG}"\nconsoleHosts: [a]') != before


def test_chart_renders_with_released_values(tmp_path):
    """`helm upgrade --reuse-values` renders the new templates with the former chart's defaults."""
    chart = shutil.copytree(DEPLOY / "helm", tmp_path / "chart")
    shutil.copy(RELEASED_CHART / "values.yaml", chart)
    assert objects(chart=chart) == objects()
    assert template(chart=RELEASED_CHART)["spec"]["securityContext"] == pod()["securityContext"]


def test_rollout_waits_for_address_caches():
    assert objects()["StatefulSet", "truck"]["spec"]["minReadySeconds"] == 35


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

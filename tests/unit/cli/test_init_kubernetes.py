"""`garbagetruck init --kubernetes` writes what the chart needs, and never loses a key or an edit."""

import base64
import contextlib
import shlex
import shutil
import stat
import tomllib
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from garbagetruck import __version__
from garbagetruck.cli.app import app
from garbagetruck.cluster.access import grants, issuing
from tests.architecture.checkout import ROOT

FIRST = ("--kubernetes", "apps/truck", "--image", "example.com/truck:1.10", "--claim", "uploads", "--user", "1000:33")
DSN = "postgresql://truck@db.example.com/truck?sslmode=require&connect_timeout=5"
DIGEST = "@sha256:" + "a" * 64


@pytest.fixture
def folder(tmp_path):
    with contextlib.chdir(tmp_path):
        yield Path("truck")


@pytest.fixture
def copy_of_first_folder(folder, tmp_path_factory):
    """The first run is slow, so it happens once, and later tests get a copy of its folder."""
    first = tmp_path_factory.getbasetemp() / "first-kubernetes-folder"
    if first.exists():
        shutil.copytree(first, folder)
    else:
        init(*FIRST)
        shutil.copytree(folder, first)


already_written = pytest.mark.usefixtures("copy_of_first_folder")


def init(*arguments, path="truck", exits=0):
    ran = CliRunner().invoke(app, ["init", *arguments, "--", path], catch_exceptions=False)
    assert ran.exit_code == exits, ran.output
    return ran


def refusal(folder, *arguments, exits):
    """The message of a run that fails, and changes nothing."""
    before = contents(folder)
    said = init(*arguments, exits=exits).stderr
    assert contents(folder) == before
    return " ".join(said.replace("│", "").split())


def commands(*arguments, **options):
    return [line for line in init(*arguments, **options).stdout.splitlines() if not line.startswith("#")]


def contents(folder):
    return {str(each.relative_to(folder)): each.read_bytes() for each in folder.rglob("*") if each.is_file()}


def edit(file, old, new):
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


def values_of(folder):
    return yaml.safe_load((folder / "values.yaml").read_bytes())


def secrets_of(folder):
    documents = yaml.safe_load_all((folder / "secrets.yaml").read_text())
    return {
        each["metadata"]["name"]: {name: base64.b64decode(text) for name, text in each["data"].items()}
        for each in documents
    }


def example_pod(folder):
    return yaml.safe_load((folder / "example.yaml").read_text())["spec"]["template"]["spec"]


def test_three_commands_install_the_cluster_and_the_example(folder):
    secrets, install, example = commands(*FIRST)
    assert secrets.endswith(f"--field-manager {values_of(folder)['clusterId']} --filename truck/secrets.yaml")
    assert install == "helm install truck truck/chart --namespace apps --values truck/values.yaml --set found=true"
    assert example == "kubectl apply --filename truck/example.yaml"


@already_written
def test_a_later_run_founds_nothing(folder):
    assert [line for line in commands(*FIRST) if "found" in line or "install" in line] == []
    assert "found" not in values_of(folder)


def test_example_runs_as_the_nodes_do(folder):
    init(*FIRST, "--root", "/data/my files")
    values, pod = values_of(folder), example_pod(folder)
    assert values["podSecurityContext"] == {"runAsUser": 1000, "runAsGroup": 33, "fsGroup": 33}
    assert (pod["securityContext"]["runAsUser"], pod["securityContext"]["runAsGroup"]) == (1000, 33)
    (container,) = pod["containers"]
    assert container["image"] == "example.com/truck:1.10"
    assert (pod["volumes"][0], container["volumeMounts"][0]) == (values["volumes"][0], values["volumeMounts"][0])
    handler = tomllib.loads(values["config"])["handlers"]["file"]
    assert (handler["roots"], handler["directories"], handler["default_root"]) == (["/data/my files"], True, True)
    assert tomllib.loads((folder / "grants.toml").read_text())["app"]["cleanups"] == ["/data/my files/"]
    compile(container["args"][0], "example", "exec")


@already_written
def test_secrets_have_no_authority_key_and_no_admin_token(folder):
    nodes, application = secrets_of(folder)["truck"], secrets_of(folder)["truck-app"]
    certified = ["api-truck", *(f"truck-{number}" for number in range(5))]
    assert {*nodes} == {"grants.toml", "ca.pem", *(f"{name}.{kind}" for name in certified for kind in ("pem", "key"))}
    assert {*application} == {"app.token", "api-ca.pem"}
    assert grants.token_proof(application["app.token"].decode().strip()).encode() in nodes["grants.toml"]
    assert [name for name in contents(folder) if stat.S_IMODE((folder / name).stat().st_mode) != 0o600] == []


@already_written
def test_i21_prometheus_gets_a_token_that_only_reads(folder):
    secret = secrets_of(folder)["truck-monitor"]
    assert {*secret} == {"monitor.token", "api-ca.pem"}
    grant = tomllib.loads((folder / "grants.toml").read_text())["monitor"]
    assert (grant["role"], grant["proofs"]) == (
        "monitor",
        [grants.token_proof(secret["monitor.token"].decode().strip())],
    )

    (folder / "monitor.token").unlink()
    edit(folder / "values.yaml", "podMonitor: false", "podMonitor: true")
    assert "Prometheus cannot read the metrics" in init().stderr


@already_written
def test_folder_has_the_whole_chart(folder):
    chart = {name: content for name, content in contents(ROOT / "deploy/helm").items() if "__pycache__" not in name}
    assert contents(folder / "chart") == chart


@already_written
def test_certificate_has_every_name_of_the_service_and_the_pods(folder):
    names = [
        "localhost",
        "truck",
        "truck.apps.svc",
        "truck.apps.svc.cluster.local",
        "truck-0.truck-members",
        "truck-4.truck-members.apps.svc",
        "truck-4.truck-members.apps.svc.cluster.local",
    ]
    assert issuing.hosts_missing_from_certificate(issuing.read_certificate(folder / "tls/api-truck.pem"), names) == []


@already_written
def test_another_cluster_domain_gets_its_names_under_the_same_key(folder):
    key = (folder / "tls/api-truck.key").read_bytes()
    edit(folder / "values.yaml", "replicas: 3", "replicas: 7\nclusterDomain: k8s.example")
    assert init().stderr == ""
    signed = issuing.read(folder / "tls", "api-truck")
    assert (
        issuing.hosts_missing_from_certificate(
            signed.certificate, ["truck-6.truck-members.apps.svc.k8s.example", "truck"]
        )
        == []
    )
    assert signed.certificate.public_key() == signed.key.public_key()
    assert secrets_of(folder)["truck"]["api-truck.key"] == key
    assert secrets_of(folder)["truck"]["api-truck.pem"] == (folder / "tls/api-truck.pem").read_bytes()
    assert "truck-6.key" in secrets_of(folder)["truck"]


@already_written
def test_changes_need_no_authority_key(folder):
    for name in ("ca", "api-ca"):
        (folder / f"tls/{name}.key").unlink()
    edit(folder / "values.yaml", "replicas: 3", "replicas: 5\nclusterDomain: k8s.example")
    assert "lacks the name truck.apps.svc.k8s.example" in init().stderr


def test_running_it_again_changes_nothing(folder):
    init(*FIRST, "--postgres", DSN)
    before = contents(folder)
    init(*FIRST, "--postgres", DSN)
    init()
    assert contents(folder) == before


@pytest.mark.parametrize("name", ["values.yaml", "grants.toml", "example.yaml", "secrets.yaml", "chart/found.py"])
@already_written
def test_an_edit_stays(folder, name):
    (folder / name).write_text(edited := (folder / name).read_text() + "# mine\n")
    init(*FIRST)
    assert (folder / name).read_text() == edited


@already_written
def test_options_correct_their_values_and_the_example(folder):
    edit(folder / "values.yaml", "replicas: 3", "replicas: 5  # größer")
    before = (folder / "values.yaml").read_text()
    said = init("--claim", "files", "--image", "example.com/other:2", "--user", "7").stderr
    assert "podSecurityContext.fsGroup from 33 to 7" in said
    expected = before.replace('"uploads"', '"files"').replace("com/truck", "com/other").replace('"1.10"', '"2"')
    assert (folder / "values.yaml").read_text() == expected.replace(": 1000\n", ": 7\n").replace(": 33\n", ": 7\n")
    pod = example_pod(folder)
    assert (pod["containers"][0]["image"], pod["securityContext"]["runAsUser"]) == ("example.com/other:2", 7)
    assert pod["volumes"][0]["persistentVolumeClaim"] == {"claimName": "files"}


@already_written
def test_no_option_undoes_an_edit(folder):
    edit(folder / "values.yaml", '"uploads"', "mine")
    assert "--claim has no effect" in init(*FIRST).stderr
    assert "make the change there" in refusal(folder, "--claim", "other", exits=2)
    assert example_pod(folder)["volumes"][0]["persistentVolumeClaim"] == {"claimName": "mine"}
    assert init("--claim", "mine").stderr == ""
    assert "--claim has no effect" in init(*FIRST).stderr


@pytest.mark.parametrize("after", ["", "\n\n# mine\nnodeSelector: { a: b }\n"], ids=["at the end", "in the middle"])
@already_written
def test_storage_is_added_to_the_config(folder, after):
    (folder / "values.yaml").write_text((folder / "values.yaml").read_text().rstrip() + after)
    assert "secrets/db.password" in init("--postgres", DSN).stderr
    config = tomllib.loads(values_of(folder)["config"])
    assert config["storage"] == {"kind": "postgres", "dsn": DSN, "password_file": "/etc/secrets/db.password"}
    assert config["handlers"]["file"]["free_space_min"] == "5%"
    assert (folder / "values.yaml").read_text().endswith(after.strip("\n") + "\n")
    (folder / "secrets/db.password").write_text("secret")
    assert init().stderr == ""
    assert secrets_of(folder)["truck"]["db.password"] == b"secret"
    assert "a different storage" in refusal(folder, "--postgres", f"{DSN}2", exits=2)


@already_written
def test_values_that_windows_has_saved_are_read(folder):
    (folder / "values.yaml").write_text((folder / "values.yaml").read_text(), encoding="utf-8-sig", newline="\r\n")
    init("--claim", "files", "--postgres", DSN)
    assert values_of(folder)["volumes"][0]["persistentVolumeClaim"] == {"claimName": "files"}
    assert tomllib.loads(values_of(folder)["config"]).keys() == {"handlers", "storage"}


@already_written
def test_values_in_utf16_are_refused(folder):
    (folder / "values.yaml").write_text((folder / "values.yaml").read_text(), encoding="utf-16")
    assert "values.yaml is not UTF-8 text" in refusal(folder, exits=1)


@already_written
def test_restore_installs_without_founding_and_stops_every_pod(folder):
    edit(folder / "values.yaml", "restoring: false", "restoring: true")
    _, upgrade, delete = commands()
    assert upgrade == "helm upgrade --install truck truck/chart --namespace apps --values truck/values.yaml"
    assert "--field-selector" not in delete
    edit(folder / "values.yaml", "restoring: true\nincarnation: 1", "incarnation: 2")
    assert "found=true" not in init().stdout


@pytest.mark.parametrize(
    ("given", "repository", "tag"),
    [
        ("truck", "truck", __version__),
        ("localhost:5000/a/truck", "localhost:5000/a/truck", __version__),
        (" example.com/truck:v1.2-rc ", "example.com/truck", "v1.2-rc"),
        (f"example.com/truck{DIGEST}", "example.com/truck", __version__ + DIGEST),
    ],
)
def test_image_is_read_as_docker_reads_it(folder, given, repository, tag):
    init(*FIRST, "--image", given)
    assert values_of(folder)["image"] == {"repository": repository, "tag": tag, "pullSecrets": []}


@pytest.mark.parametrize(
    ("flag", "given"),
    [
        ("--kubernetes", "truck"),
        ("--kubernetes", "Apps/truck"),
        ("--kubernetes", "apps/1truck"),
        ("--kubernetes", "apps/a/b"),
        ("--kubernetes", "apps/ca"),
        ("--kubernetes", "apps/truck-app"),
        ("--kubernetes", "apps/" + "a" * 53),
        ("--image", "https://example.com/truck"),
        ("--image", ""),
        ("--claim", "apps/uploads"),
        ("--user", "www-data"),
        ("--user", "0"),
        ("--user", "4294967295"),
        ("--postgres", "postgresql://truck:secret@db/truck"),
        ("--postgres", "postgresql://db/truck?password=secret"),
        ("--node", "n1"),
        ("--postgres", "postgresql://truck@db.example.com/truck"),
        ("--scratch", "/srv/scratch"),
    ],
)
def test_wrong_option_is_named(folder, flag, given):
    said = refusal(folder, *FIRST, flag, given, exits=2)
    assert flag in said
    assert "secret@" not in said


@pytest.mark.parametrize("flag", ["--kubernetes", "--image", "--claim"])
def test_missing_option_is_named(folder, flag):
    position = FIRST.index(flag)
    assert flag in refusal(folder, *FIRST[:position], *FIRST[position + 2 :], exits=2)


@already_written
def test_folder_stays_what_it_was_made_for(folder):
    assert "the release apps/truck" in refusal(folder, "--kubernetes", "staging/truck", exits=2)
    init("--node", "n1", "--root", "/srv/uploads", path="machines")
    assert "machines" in init(*FIRST, path="machines", exits=2).stderr


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        ("replicas: 3", "replicas: three", "$.replicas"),
        ("replicas: 3", "replicas: 300", "write 3 or 5"),
        ("replicas: 3", "\treplicas: 3", "is not valid YAML"),
        ("replicas: 3", "config: ''", "`config` a second time"),
        ("replicas: 3", "minReadySeconds: 35\n  [handlers.carts]", "a TOML table in `minReadySeconds`"),
        ("replicas: 3", "minReadySeconds: soon", "like its default, 35"),
        ("replicas: 3", "extraContainers: [{name: proxy}]", "`image` - at `$.extraContainers[0]`"),
        ("config: |", "confg: |", "`confg`, which the chart does not know"),
        ("clusterId:", "# clusterId:", "cannot change"),
        ('"1.10"', "1.10", "needs quotes"),
        ("directories = true", "directorys = true", "directorys"),
        ('trash = "7d"', 'trash = "soon"', "trash"),
        ("[handlers.file]", "[handlers.file", "`config` in truck/values.yaml"),
        ("[handlers.file]", "[node]\n  [handlers.file]", "the chart writes itself"),
        ("[handlers.file]", "[lgo]\n  level = 1\n  [handlers.file]", "lgo"),
        ('["/srv/uploads"]', '["/etc/secrets"]', "overlaps"),
    ],
)
@already_written
def test_mistake_in_the_values_is_named(folder, old, new, cause):
    edit(folder / "values.yaml", old, new)
    assert cause in refusal(folder, exits=1)


@already_written
def test_saved_found_gets_a_warning(folder):
    edit(folder / "values.yaml", "replicas: 3", "found: true")
    assert "remove it once all pods are ready" in init().stderr


@pytest.mark.parametrize("ids", [None, {"runAsUser": None, "runAsGroup": None, "fsGroup": None}])
@already_written
def test_example_leaves_its_user_to_the_platform_if_the_nodes_do(folder, ids):
    (folder / "values.yaml").write_text(yaml.safe_dump(values_of(folder) | {"podSecurityContext": ids}))
    assert init().stderr == ""
    assert example_pod(folder)["securityContext"].keys() == {"runAsNonRoot", "seccompProfile", "fsGroupChangePolicy"}
    assert "make the change there" in refusal(folder, "--user", "7", exits=2)


@pytest.mark.parametrize(
    ("dsn", "policy", "warns"),
    [
        ("postgresql://truck@127.0.0.1:5432/truck", "", True),
        ("postgresql://localhost/truck", "", True),
        ("postgresql:///truck?host=/cloudsql/a", "", True),
        ("postgresql://localhost/truck", ", restartPolicy: Always", False),
        ("postgresql://localhost.example.com/truck?sslmode=require", "", False),
    ],
)
@already_written
def test_proxy_that_would_miss_a_restore_gets_a_warning(folder, dsn, policy, warns):
    edit(folder / "values.yaml", "replicas: 3", f"extraContainers: [{{name: proxy, image: a{policy}}}]")
    assert ("add `restartPolicy: Always`" in init("--postgres", dsn).stderr) == warns


@already_written
def test_root_without_a_volume_is_named(folder):
    edit(folder / "values.yaml", '["/srv/uploads"]', '["/srv/upload"]')
    assert "the root /srv/upload is in none of the `volumeMounts`" in init().stderr


def test_commands_survive_a_folder_with_spaces(folder):
    for command in commands(*FIRST, path="-my truck"):
        named = [word for word in shlex.split(command) if "my truck" in word]
        assert named
        assert [word for word in named if word.startswith("-") or not Path(word).exists()] == []

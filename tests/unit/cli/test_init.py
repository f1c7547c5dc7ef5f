"""`garbagetruck init` writes what nodes accept, and never loses a key or an edit."""

import contextlib
import shlex
import shutil
import stat
import subprocess
import tomllib
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from garbagetruck.base.addresses import split_address
from garbagetruck.cli.app import app
from garbagetruck.cli.setup import operator_folder
from garbagetruck.cluster.access import grants
from garbagetruck.cluster.cleanup.registry import build_registry
from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.node.ineffective import find_ineffective_grants, list_ineffective_settings
from garbagetruck.cluster.node.preflight import find_startup_problems
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.pages import blocks

FIRST = ("--node", "n1", "--root", "/srv/uploads")
CLOUD_HOST = "ip-10-20-30-40.eu-central-1.compute.internal.production.example.cloud"
LONGEST_HOST = ".".join(["a" * 63] * 3 + ["b" * 49, "example.com"])
DSN = "postgresql://truck@db.example.com/truck?sslmode=require&connect_timeout=5"


@pytest.fixture
def folder(tmp_path):
    with contextlib.chdir(tmp_path):
        yield Path("truck")


def init(*arguments, path="truck", exits=0):
    ran = CliRunner().invoke(app, ["init", *arguments, "--", path], catch_exceptions=False)
    assert ran.exit_code == exits, ran.output
    return ran


def commands(*arguments, **options):
    return [line for line in init(*arguments, **options).stdout.splitlines() if not line.startswith("#")]


def contents(folder):
    return {str(each.relative_to(folder)): each.read_bytes() for each in folder.rglob("*") if each.is_file()}


def settings_of(machine):
    return load_settings(machine / "node.toml", {}).settings


def members_of(machine):
    return [each.id for each in settings_of(machine).cluster.members]


def append(file, text):
    file.write_text(file.read_text() + text)


def variables_of(file):
    script = f"set -a; . {shlex.quote(str(file.absolute()))}; env -0"
    lines = subprocess.check_output(["/bin/sh", "-c", script], env={}, text=True).split("\0")
    return dict(each.removeprefix("GARBAGETRUCK_").split("=", 1) for each in lines if each.startswith("GARBAGETRUCK_"))


def test_every_setting_that_init_writes_has_an_effect(folder):
    init(*FIRST, "--scratch", "/srv/scratch", "--postgres", DSN)
    loaded = load_settings(folder / "n1/node.toml", {})
    handlers = build_registry(loaded.settings.handlers.values(), run_blocking=run_directly).handlers
    written = grants.parse_grants((folder / "grants.toml").read_bytes())
    assert list_ineffective_settings(loaded, loaded.settings, handlers, ["n1"]) == []
    assert [*find_ineffective_grants(written, loaded.settings)] == []


def test_defaults_are_those_of_production(folder):
    init(*FIRST)
    loaded = load_settings(folder / "n1/node.toml", {})
    settings, file = loaded.settings, loaded.settings.handlers["file"].options
    assert loaded.warnings == ()
    assert (settings.access.mode, settings.cluster.initial_grace_ms_min) == ("enforce", 900_000)
    assert settings.api_listen.is_loopback
    assert settings.raft.tls_certificate.exists()
    assert settings.api_tls.certificate.exists()
    assert (file["roots"], file["trash"], file["free_space_min"]) == (["/srv/uploads"], "7d", "5%")
    assert [name for name, each in settings.handlers.items() if each.kind == "file"] == ["file"], "it invents no root"


def test_i21_prometheus_gets_tls_and_a_token_that_only_reads(folder):
    init(*FIRST, "--node", "n2")
    (job,) = yaml.safe_load((folder / "prometheus.yml").read_text())["scrape_configs"]
    assert (job["scheme"], job["static_configs"]) == ("https", [{"targets": ["n1:7201", "n2:7201"]}])
    assert "garbagetruck" in job["job_name"], "the alerts look for this word"
    assert (folder / "tls" / Path(job["tls_config"]["ca_file"]).name).exists()
    token = (folder / Path(job["authorization"]["credentials_file"]).name).read_text().strip()
    grant = tomllib.loads((folder / "n1/grants.toml").read_text())["monitor"]
    assert grant == {"role": "monitor", "proofs": [grants.token_proof(token)], "namespaces": ["*"]}


def test_only_the_creating_run_founds_and_only_one_machine(folder):
    assert commands(*FIRST, "--node", "N2.", "--node", "n3,n1") == [
        "sh truck/send --bootstrap n1",
        "sh truck/send --join n2",
        "sh truck/send --join n3",
        "sh truck/send",
        ". truck/operator.env",
    ]
    assert commands(*FIRST) == ["sh truck/send"]
    assert commands("--node", "n4") == ["sh truck/send --join n4", "sh truck/send"]
    assert [each.parent.name for each in folder.glob("*/founder")] == ["n1"]
    assert (members_of(folder / "n1"), members_of(folder / "n2")) == (["n1"], ["n1", "n2", "n3", "n4"])


def test_founder_joins_like_any_other_afterwards(folder):
    init(*FIRST, "--node", "n2")
    (folder / "n1/founder").unlink()
    init()
    assert members_of(folder / "n1") == ["n1", "n2"]

    key = (folder / "n1/node.key").read_bytes()
    shutil.rmtree(folder / "n1")
    assert commands("--node", "n1") == ["sh truck/send --join n1", "sh truck/send"]
    assert not list(folder.glob("*/founder"))
    assert (folder / "n1/node.key").read_bytes() == key


def test_deleted_machine_is_forgotten(folder):
    init(*FIRST, "--node", "n2")
    shutil.rmtree(folder / "n2")
    assert "n2 is removed from the list" in init().stderr
    assert (folder / "machines").read_text() == "n1\n"
    assert variables_of(folder / "app.env")["ENDPOINTS"] == "n1:7601"


def test_repetition_changes_nothing(folder):
    arguments = (*FIRST, "--scratch", "/srv/scratch", "--postgres", DSN)
    init(*arguments)
    before = contents(folder)
    assert init(*arguments).stderr == ""
    assert contents(folder) == before


def test_two_clusters_differ_in_their_id(folder):
    init(*FIRST)
    init(*FIRST, path="other/truck")
    assert settings_of(folder / "n1").cluster.id != settings_of(Path("other/truck/n1")).cluster.id


def test_secrets_stay_with_the_operator(folder):
    folder.mkdir(mode=0o755)
    init(*FIRST)
    everything = contents(folder)
    given = b"".join(content for name, content in everything.items() if name.startswith("n1/"))
    for name in ("tls/ca.key", "tls/api-ca.key", "admin.token"):
        assert everything[name].strip() not in given
    assert {stat.S_IMODE(each.stat().st_mode) for each in folder.rglob("*")} == {0o600, 0o700}


@pytest.mark.parametrize(("source", "name"), [("tls/ca.key", "any"), ("app.token", "node.key")])
def test_secrets_folder_passes_no_authority_and_replaces_nothing(folder, source, name):
    init(*FIRST)
    shutil.copy(folder / source, folder / "secrets" / name)
    before = contents(folder)
    assert f"secrets/{name}" in init(exits=1).stderr
    assert contents(folder) == before


def test_changed_sources_reach_every_machine(folder):
    init(*FIRST, "--node", "n2")
    append(
        folder / "cluster.toml", '[node]\nfeature_level = 13\n[handlers.more]\nkind = "file"\nroots = ["/home/a b%"]\n'
    )
    append(folder / "grants.toml", "# changed\n")
    assert CliRunner().invoke(app, ["tls", "renew", "--dir", "truck/tls"]).exit_code == 0
    assert init().stderr == ""
    for host in ("n1", "n2"):
        assert settings_of(folder / host).node.feature_level == 13
        assert (folder / host / "grants.toml").read_text().endswith("# changed\n")
        assert (folder / host / "api.pem").read_bytes() == (folder / f"tls/api-{host}.pem").read_bytes()
        unit = (folder / host / "garbagetruck.service").read_text()
        assert '\nReadWritePaths="-/srv/uploads" "-/home/a b%%"\n' in unit


def test_no_edited_file_is_overwritten(folder):
    init(*FIRST)
    (folder / "n1/founder").unlink()
    edited = [
        each for each in folder.rglob("*") if each.suffix in (".toml", ".env", ".service", ".yml") or not each.suffix
    ]
    edited = [each for each in edited if each.is_file()]
    for each in edited:
        append(each, "# mine\n")
    before = contents(folder)
    for host in ("n2", "n3"):
        warnings = init("--node", host).stderr
        assert "n1/node.toml was edited" in warnings
        assert "cluster.toml" not in warnings
    after = contents(folder)
    assert [name for name in before if before[name] != after[name]] == ["written.json"]

    (folder / "n1/node.toml").unlink()
    assert "node.toml" not in init().stderr
    assert members_of(folder / "n1") == ["n1", "n2", "n3"]


def test_interrupted_run_is_not_taken_for_an_edit(folder, monkeypatch):
    def full_disk(path, *arguments, **options):
        if path == folder / "n1/app.env":
            raise OSError(28, "No space left on device")
        replace_file(path, *arguments, **options)

    init(*FIRST)
    replace_file = operator_folder.replace_file
    with monkeypatch.context() as patch:
        patch.setattr(operator_folder, "replace_file", full_disk)
        assert "No space" in init("--node", "n2", exits=1).stderr
    assert init().stderr == ""
    assert variables_of(folder / "n1/app.env")["ENDPOINTS"] == "n1:7601,n2:7601"


def test_secret_goes_with_its_source_and_a_token_stays(folder):
    init(*FIRST)
    (folder / "secrets/password").write_text("old")
    init()
    for source in ("secrets/password", "admin.token"):
        (folder / source).unlink()
    assert "operator.env stays" in init().stderr
    assert [(folder / each).exists() for each in ("n1/password", "operator.env")] == [False, True]
    (folder / "secrets/password").write_text("new")
    assert "edited" not in init().stderr
    assert (folder / "n1/password").read_text() == "new"


def test_token_without_a_grant_is_named(folder):
    init(*FIRST)
    (folder / "app.token").write_text(grants.new_token())
    assert "app.token" in init().stderr


def test_interrupted_addition_of_scratch_is_completed(folder):
    init(*FIRST)
    before = (folder / "cluster.toml").read_text()
    init("--scratch", "/srv/scratch")
    complete = contents(folder)
    (folder / "cluster.toml").write_text(before)
    init("--scratch", "/srv/scratch")
    assert contents(folder) == complete


def test_only_a_lone_machine_may_make_its_scratch(folder):
    init(*FIRST)
    assert "mount" not in init("--scratch", "/srv/scratch").stdout
    assert "\nscratch=/srv/scratch\n" in (folder / "n1/install").read_text()
    init("--node", "n2")
    assert all("\nscratch=''\n" in (folder / each / "install").read_text() for each in ("n1", "n2"))


def test_git_takes_no_key(folder):
    init(*FIRST)
    subprocess.run(["git", "init", "--quiet"], check=True)
    assert subprocess.check_output(["git", "status", "--porcelain"]) == b""


def test_authority_keys_are_needed_only_for_new_machines(folder):
    init(*FIRST)
    for each in ("ca.key", "api-ca.key"):
        (folder / "tls" / each).unlink()
    init()
    before = contents(folder)
    assert "tls/ca.key" in init("--node", "n2", exits=1).stderr
    assert contents(folder) == before


@pytest.mark.parametrize("lost", ["tls", "written.json", "cluster.toml", "grants.toml"])
def test_lost_source_is_not_made_anew(folder, lost):
    init(*FIRST)
    (folder / lost).rename("away")
    before = contents(folder)
    assert lost in init(*FIRST, "--node", "n2", exits=1).stderr
    assert contents(folder) == before


def test_no_key_is_overwritten(folder):
    init(*FIRST)
    shutil.copy(folder / "tls/api-n1.key", folder / "tls/n1.key")
    before = contents(folder)
    assert "n1/node.key" in init(exits=1).stderr
    assert contents(folder) == before


def test_i21_scratch_of_the_first_run_leaves_the_default_on_the_main_root(folder):
    assert commands(*FIRST, "--scratch", "/srv/scratch/")[-1] == "garbagetruck namespace set scratch --grace-min 10s"
    handlers = settings_of(folder / "n1").handlers
    assert next(name for name, each in handlers.items() if each.options.get("default_root")) == "file"
    written = tomllib.loads((folder / "cluster.toml").read_text())["handlers"]["tmp"]
    assert (written["roots"], written["trash"], written["default_root"]) == (["/srv/scratch"], "0s", True)
    assert variables_of(folder / "n1/scratch.env")["NAMESPACE"] == "scratch"


def test_later_options_are_appended_to_edited_files(folder):
    init(*FIRST)
    for name in ("cluster.toml", "grants.toml"):
        (folder / name).write_text((folder / name).read_text() + "# mine", encoding="utf-8-sig", newline="\r\n")
    (folder / "secrets/db.password").write_text("w0rd\n")
    init("--scratch", "/srv/scratch", "--postgres", DSN)
    settings = settings_of(folder / "n1")
    assert (settings.storage.dsn.value, settings.storage.password_file.read_text()) == (DSN, "w0rd\n")
    assert settings.handlers["file"].options["default_root"], "running programs keep their place"
    assert all("# mine" in (folder / name).read_text() for name in ("cluster.toml", "grants.toml"))
    assert "scratch" in grants.parse_grants((folder / "n1/grants.toml").read_bytes()).by_name


def test_variables_prove_their_grants(folder):
    folder = Path("-it's mine")
    assert commands(*FIRST, path=str(folder))[-1] == """. './-it'"'"'s mine/operator.env'"""
    tables = tomllib.loads((folder / "grants.toml").read_text())
    for file, grant in (
        ("operator.env", "admin"),
        ("app.env", "app"),
        ("n1/app.env", "app"),
        ("n1/worker.env", "worker"),
    ):
        assert [grants.token_proof(variables_of(folder / file)["TOKEN"])] == tables[grant]["proofs"]
    assert Path(variables_of(folder / "app.env")["TLS_AUTHORITY"]).samefile(folder / "tls/api-ca.pem")


def test_admin_may_undo_and_erase_but_owns_no_lease_of_a_service(folder):
    init(*FIRST)
    admin = grants.parse_grants((folder / "n1/grants.toml").read_bytes()).by_name["admin"]
    holders = ("undo", "admin-ada@laptop", "app", "app-temp@n1", "scratch-temp@n1")
    assert [each for each in holders if admin.owns("default", each)] == ["undo", "admin-ada@laptop"]
    assert admin.may_clean("file:/srv/uploads/7.jpg")
    assert admin.may_clean("s3:/added-later/7.jpg")


@pytest.mark.parametrize(
    ("given", "host", "node_id"),
    [
        ("[FD00:0::]", "fd00::", "fd00-e971921f"),
        ("2001:db8::7", "2001:db8::7", "2001-db8-7-f1ad3e62"),
        (CLOUD_HOST, CLOUD_HOST, "ip-10-20-30-40-917e63c2"),
        (LONGEST_HOST, LONGEST_HOST, "a" * 40 + "-616c8623"),
        (LONGEST_HOST[-64:], LONGEST_HOST[-64:], LONGEST_HOST[-64:]),
    ],
    ids=["brackets", "IPv6", "cloud", "longest", "longest id"],
)
def test_any_name_of_a_machine_gets_a_lasting_id(folder, given, host, node_id):
    assert commands(*FIRST, "--node", given)[1] == f"sh truck/send --join {host}"
    settings = settings_of(folder / host)
    assert (settings.node.id, settings.cluster.members[1].raft.host) == (node_id, host)
    assert f"\nnode={node_id}\n" in (folder / host / "install").read_text()
    assert split_address(variables_of(folder / "app.env")["ENDPOINTS"].split(",")[1]) == (host, 7601)
    assert find_startup_problems(folder / host / "node.toml", {}) == []
    before = contents(folder)
    assert init("--node", host).stderr == ""
    assert contents(folder) == before


def test_long_names_that_begin_alike_are_two_nodes(folder):
    init(*FIRST, "--node", CLOUD_HOST, "--node", f"{CLOUD_HOST}s")
    assert len(set(members_of(folder / CLOUD_HOST))) == 3


def test_roots_may_share_their_last_name(folder):
    init("--node", "n1", "--root", "/a/data", "--root", "/b/data", "--root", "/a//data/")
    assert settings_of(folder / "n1").handlers["file"].options["roots"] == {"data-1": "/a/data", "data-2": "/b/data"}


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (("--root", "/a"), "--node"),
        (("--node", "n1"), "--root"),
        *(((*FIRST, "--node", each), "--node") for each in ("", "a:7601", "me@a", "../a", "-a", "::1", "0.0.0.0")),
        *(((*FIRST, "--node", each), "--node") for each in ("::", "[fd00::1]:7601", "fe80::1%eth0", "::ffff:10.0.0.1")),
        *(((*FIRST, "--node", each), "--node") for each in (f"{LONGEST_HOST}m", f"{'a' * 64}.example.com")),
        *(((*FIRST, "--node", each), "--node") for each in ("1.2.3", "a" * 65, "tls", "ca", "api-n1", "localhost")),
        *(((*FIRST, "--root", each), "--root") for each in ("uploads", "~/a", "/", "/a/../b", "/a*", "/a\nb", "")),
        ((*FIRST, "--root", "/srv/uploads/a"), "/srv/uploads/a"),
        ((*FIRST, "--root", "/var"), "/var/lib/garbagetruck"),
        ((*FIRST, "--root", "/var/lib/garbagetruck/files"), "/var/lib/garbagetruck"),
        ((*FIRST, "--scratch", "/srv/uploads"), "--scratch"),
        ((*FIRST, "--postgres", "postgresql://truck@db.example.com/truck"), "sslmode"),
        ((*FIRST, "--scratch", "/srv"), "/srv/uploads"),
        ((*FIRST, "--postgres", "mysql://me:secret@db"), "--postgres"),
        ((*FIRST, "--postgres", ""), "--postgres"),
        ((*FIRST, "--node", ",".join(f"m{each}" for each in range(15))), "members"),
    ],
)
def test_bad_input_writes_nothing(folder, arguments, told):
    ran = CliRunner().invoke(app, ["init", "truck", *arguments], catch_exceptions=False)
    assert ran.exit_code in (1, 2)
    assert told in ran.stderr
    assert "secret" not in ran.output
    assert not folder.exists()


@pytest.mark.parametrize(
    ("name", "text", "arguments", "told"),
    [
        ("cluster.toml", "[cluster]\n", (), "cluster.toml"),
        ("cluster.toml", "[raft]\nheartbeat = 'fast'\n", (), "raft.heartbeat"),
        ("cluster.toml", "[handlers.x]\nkind = 'file'\n", (), "roots"),
        ("cluster.toml", "[handlers.x]\nkind = 7\n", (), "handlers.x.kind"),
        ("cluster.toml", f"[storage]\nkind = 'postgres'\ndsn = '{DSN}2'\n", ("--postgres", DSN), "--postgres"),
        ("cluster.toml", "", ("--root", "/srv/other"), "cluster.toml"),
        ("grants.toml", "[x]\nrole = 'king'\n", (), "grants.toml"),
        ("written.json", "}", (), "written.json"),
    ],
)
def test_bad_source_changes_nothing(folder, name, text, arguments, told):
    init(*FIRST)
    append(folder / name, text)
    before = contents(folder)
    ran = CliRunner().invoke(app, ["init", "truck", "--node", "n2", *arguments], catch_exceptions=False)
    assert ran.exit_code in (1, 2)
    assert told in ran.stderr
    assert contents(folder) == before


def test_page_reaches_a_temp_dir_in_five_commands_and_600_words():
    page = "docs/manual/production.md"
    first = [each for block in blocks(page) if block.heading == "Create the cluster" for each in block.commands]
    further = [each for block in blocks(page) if block.heading == "Grow to three" for each in block.commands]
    assert "temp_dir(" in first[-1]
    assert len(first) <= 5
    assert 0 < len(further) <= 2 * 3
    assert len((ROOT / page).read_text().partition("print(work.path)")[0].split()) < 600

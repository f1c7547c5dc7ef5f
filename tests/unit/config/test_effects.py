"""A setting or option that is given, but has no effect, gets a warning that names it, the cause and the remedy."""

import importlib
import re
import tomllib
from importlib.util import find_spec
from typing import get_args

import msgspec
import pytest
import tomlkit
from typer.testing import CliRunner

from garbagetruck.base.object_stores import OBJECT_STORES
from garbagetruck.cli.app import app
from garbagetruck.cluster.cleanup.registry import build_registry
from garbagetruck.cluster.cleanup.workers.handler import WorkerOptions
from garbagetruck.cluster.config import effects
from garbagetruck.cluster.config.checks import SettingsError
from garbagetruck.cluster.config.loading import list_settings
from garbagetruck.cluster.config.tables import LIMITS
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.file.handler import FileOptions
from garbagetruck.cluster.handlers.grpc import GrpcOptions
from garbagetruck.cluster.handlers.http import HttpOptions
from garbagetruck.cluster.handlers.kubernetes.options import KubernetesOptions
from garbagetruck.cluster.handlers.sql.declarations import ReferenceOptions
from garbagetruck.cluster.handlers.sql.options import SqlOptions
from garbagetruck.cluster.node.ineffective import list_ineffective_settings
from tests.architecture.checkout import ROOT
from tests.support.configuration import MINIMAL, load

DSN = "postgresql://ann:swordfish@127.0.0.1:1/truck"
ENVIRONMENT = {"SECRET": "swordfish", "DSN": DSN, "PLAIN": "http://127.0.0.1:1"}
POSTGRES = f'[storage]\nkind = "postgres"\ndsn = "{DSN}"\n'
ENFORCE = '[access]\nmode = "enforce"\ngrants = "grants.toml"\n'
FILE = '[handlers.file]\nroots = ["/srv/files"]\n'
HTTP = '[handlers.http]\nbase_url = "https://example.invalid"\n'
WORKER = "[handlers.worker]\n"
S3 = """[handlers.s3]
buckets = { media = ["*"] }
credentials = { access_key_id = "a", secret_access_key = { env = "SECRET" } }
"""
SQL = """[handlers.sql]
dsn = { env = "DSN" }
[handlers.sql.statements.row]
steps = [{ sql = "DELETE FROM rows" }]
"""
OBSERVED = SQL + 'observe = "SELECT id FROM rows"\n'
DECLARING = '[handlers.sql]\ndsn = { env = "DSN" }\nreferences.media = { place = "/srv/m", columns = ["t.c"] }\n'


def list_warnings(folder, text, environment=ENVIRONMENT, flags=None, running=None):
    loaded = load(folder, MINIMAL + text, environment, flags)
    handlers = build_registry(loaded.settings.handlers.values(), run_blocking=run_directly).handlers
    return list_ineffective_settings(loaded, running or loaded.settings, handlers, ["n1", "n2"])


# -- Whoever adds a setting must decide --------------------------------------------------------------------------------


def test_every_setting_declares_what_it_needs():
    assert [*effects.SETTINGS] == [each.key for each in list_settings()], "add its line to cluster/config/effects.py"
    assert [*effects.HANDLER_LIMITS] == [*LIMITS]


def is_struct(kind):
    return isinstance(kind, type) and issubclass(kind, msgspec.Struct)


def list_option_keys(options, start=""):
    for field in msgspec.structs.fields(options):
        key = start + field.encode_name
        inner = ReferenceOptions if key == "references" else next(filter(is_struct, get_args(field.type)), None)
        if is_struct(field.type):
            yield from list_option_keys(field.type, f"{key}.")
        elif inner is None:
            yield key
        else:
            is_optional = type(None) in get_args(field.type)
            yield from list_option_keys(inner, f"{key}." if is_optional else f"{key}.*.")


def find_options_class(kind):
    module = importlib.import_module(f"garbagetruck.cluster.handlers.{kind}.options")
    return getattr(module, f"{kind.capitalize()}Options")


OPTIONS = {
    "file": FileOptions,
    "grpc": GrpcOptions,
    "http": HttpOptions,
    "kubernetes": KubernetesOptions,
    "sql": SqlOptions,
    "worker": WorkerOptions,
    **{
        each.kind: find_options_class(each.kind)
        for each in OBJECT_STORES
        if find_spec(f"garbagetruck.cluster.handlers.{each.kind}")
    },
}


@pytest.mark.parametrize("kind", OPTIONS)
def test_every_option_declares_what_it_needs(kind):
    assert effects.find_option_needs(kind).keys() - LIMITS.keys() == {*list_option_keys(OPTIONS[kind])}


def test_every_built_in_kind_is_among_those(tmp_path):
    faults = []
    handlers = load(tmp_path, MINIMAL + "[handlers.unknown]").settings.handlers.values()
    build_registry(handlers, run_blocking=run_directly, faults=faults)
    built_in = re.match(r"use one of (.*), or", faults[0].remedy)[1].split(", ")
    assert {*built_in} == {*OPTIONS, *(each.kind for each in OBJECT_STORES)}


# -- Each cause --------------------------------------------------------------------------------------------------------

WITHOUT_EFFECT = [
    ('[storage]\nkind = "memory"\nmigrate = false\nsnapshots_min = 2', "storage.migrate, storage.snap", "no backup"),
    ('[storage]\nfolder = "a"\nschema = "garbagetruck"', "storage.schema", "goes to storage.folder"),
    (POSTGRES + 'folder = "a"', "storage.folder", "goes to storage.dsn"),
    ('[storage]\nhistory_retention = "1d"', "storage.history_retention", "no storage"),
    (POSTGRES + 'archive_backlog_bytes_max = 999999999\n[memory]\nlimit = "1GiB"', "storage.archive_backlog", "1/8"),
    ('[raft]\nsnapshot_log_bytes = 99999999\n[memory]\nlimit = "1GiB"', "raft.snapshot_log_bytes", "1/64"),
    ('[access]\nmode = "off"\ngrants = "grants.toml"', "access.grants", "access.mode is off"),
    (ENFORCE + "insecure = true", "access.insecure", "enforce"),
    ('raft_routes = ["n9=127.0.0.1:9"]', "node.raft_routes", "n9"),
    ('peer_routes = ["n1=127.0.0.1:9"]', "node.peer_routes", "n1"),
    ('[cleanup]\nbreaker_failures = 0\nbreaker_window = "1m"', "cleanup.breaker_window", "breaker_failures is 0"),
    ("[cleanup]\nbreaker_failures = 3\nbreaker_share = 1.0", "cleanup.breaker_failures", "breaker_share is 1"),
    ('[cleanup]\nbreaker_pause = "2m"\nbreaker_pause_max = "1m"', "cleanup.breaker_pause_max", "longer"),
    (WORKER + "[cleanup]\nslots = 9", "cleanup.slots", "workers"),
    (FILE + 'attempt_timeout = "1m"\n[cleanup]\nattempt_timeout = "2m"', "cleanup.attempt_timeout", "its own"),
    (FILE + "slots = 65", "handlers.file.slots", "cleanup.slots"),
    (WORKER + 'embargo = "0s"\nembargo_after_success = false', "handlers.worker.embargo_after_success", "0s"),
    (FILE + "embargo_after_success = false", "handlers.file.embargo_after_success", "fences"),
    (FILE + 'free_space_min = "5%"\ntrash = "0s"', "handlers.file.free_space_min", "no trash"),
    (HTTP + 'compares_tokens = true\nembargo = "1m"', "handlers.http.compares_tokens", "`embargo`"),
    (HTTP + "compares_tokens = true\nembargo_after_success = false", "handlers.http.embargo_after", "compares_tokens"),
    (S3 + 'fence = "none"\nprobe_object = true', "handlers.s3.probe_object", "etag"),
    (S3 + 'fence = "none"\ninsecure_plaintext = true', "handlers.s3.insecure_plaintext", "https"),
    (S3 + 'fence = "none"\nendpoint_url = { env = "PLAIN" }\ntls_authority = "/a"', "handlers.s3.tls_auth", "http://"),
    (S3 + 'fence = "none"\nendpoint_url = "https://[::1]"\npath_style = false', "handlers.s3.path_style", "IP address"),
    (OBSERVED + 'unless_every = "1m"', "handlers.sql.statements.row.unless_every", "no `unless`"),
    (OBSERVED + "unfenced = true", "handlers.sql.statements.row.unfenced", "fences"),
    (DECLARING + 'lock_timeout = "1s"', "handlers.sql.lock_timeout", "no statements"),
]


@pytest.mark.parametrize(("text", "key", "cause"), WITHOUT_EFFECT, ids=[each[1] for each in WITHOUT_EFFECT])
def test_a_setting_without_effect_is_named_with_its_cause(tmp_path, text, key, cause):
    (warning,) = list_warnings(tmp_path, text)
    problem, _, remedy = warning.partition("; ")
    assert problem.startswith(key)
    assert cause in problem
    assert remedy
    assert "swordfish" not in warning


@pytest.mark.parametrize(
    "text",
    [
        "",
        POSTGRES + 'migrate = false\nschema = "mine"\nhistory_retention = "1d"',
        '[storage]\nkind = "directory"\nfolder = "a"\nsnapshots_min = 2',
        '[storage]\nkind = "memory"\nhistory_retention = "0s"\nmigrate = true',
        ENFORCE + "insecure = false\n[raft]\ninsecure_plaintext = true",
        'raft_routes = ["n2=127.0.0.1:9"]',
        "[cleanup]\nbreaker_failures = 0",
        '[memory]\nlimit = "256MiB"',
        WORKER + "slots = 1000\nembargo_after_success = false",
        FILE + 'trash = "7d"\nfree_space_min = "5%"\nslots = 64',
        FILE + 'free_space_min = "5%"',
        FILE + 'trash = "0s"\nfree_space_min = "0%"',
        FILE + 'embargo = "1m"\nembargo_after_success = false',
        HTTP + 'compares_tokens = true\nembargo = "0s"',
        S3 + 'fence = "etag"\nprobe_object = true\ntls_authority = "/a"\npath_style = false',
        S3 + 'fence = "none"\nprobe_object = false\nendpoint_url = { env = "PLAIN" }\ninsecure_plaintext = true',
        SQL + 'unfenced = true\nunless = "SELECT 1"\nunless_every = "1m"',
    ],
)
def test_settings_that_work_or_ask_for_nothing_get_no_warning(tmp_path, text):
    assert list_warnings(tmp_path, text) == []


def test_a_variable_or_flag_is_named(tmp_path):
    (warning,) = list_warnings(tmp_path, "", {"GARBAGETRUCK_STORAGE_SCHEMA": "mine"}, {"storage.migrate": "false"})
    keys = "storage.schema (environment GARBAGETRUCK_STORAGE_SCHEMA), storage.migrate (flag --storage-migrate)"
    assert warning.startswith(f"{keys}: have no effect")


def test_a_corrected_file_has_no_effect_before_the_restart(tmp_path):
    running = load(tmp_path, MINIMAL).settings
    (warning,) = list_warnings(tmp_path, POSTGRES, running=running)
    assert "storage.dsn" in warning
    assert warning.endswith("restart the node")


# -- `config check` ----------------------------------------------------------------------------------------------------


def check(folder, text):
    (folder / "node.toml").write_text(MINIMAL + text)
    result = CliRunner().invoke(app, ["config", "check", "--config", str(folder / "node.toml")])
    assert result.exit_code == 0, result.output
    return result.stderr


def test_the_check_passes_a_setting_without_effect_but_does_not_call_it_right(tmp_path):
    said = check(tmp_path, '[storage]\nschema = "mine"')
    assert said.startswith("Warning: storage.schema: has no effect")
    assert "nothing is wrong" not in said


@pytest.mark.parametrize(
    ("grant", "said"),
    [
        ({"handlers": ["wroker"]}, 'app.handlers: "wroker" has no effect, because no handler'),
        ({"role": "worker", "handlers": ["file"]}, 'app.handlers: "file" has no effect, because that handler does not'),
        ({"proofs": ["dns:app"]}, "app.proofs: the name of a certificate has no effect"),
    ],
)
def test_the_check_warns_of_entries_of_grants(tmp_path, grant, said):
    usual = {"role": "client", "proofs": ["sha256:" + "0" * 64], "namespaces": ["default"]}
    (tmp_path / "grants.toml").write_text(tomlkit.dumps({"app": usual | grant}))
    (tmp_path / "files").mkdir()
    assert said in check(tmp_path, ENFORCE + WORKER + f'[handlers.file]\nroots = ["{tmp_path}/files"]')


# -- No false alarms ---------------------------------------------------------------------------------------------------


def list_examples():
    """Yield the tables of each configuration in the manual, the examples and Compose."""
    sections = {each.key.partition(".")[0] for each in list_settings()} - {"cluster", "node"}
    pages = [*ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*/*.md"), ROOT / "README.md"]
    texts = [(page, each) for page in pages for each in re.findall(r"```toml\n(.*?)```", page.read_text(), re.DOTALL)]
    texts += [(file, file.read_text()) for file in (*ROOT.glob("deploy/*/*.toml"), *ROOT.glob("examples/*/*.toml"))]
    for source, text in texts:
        try:
            with_secrets = re.sub(r'\{ *(file|env) = "[^"]*" *\}', '{ env = "SECRET" }', text)
            tables = tomllib.loads(with_secrets.replace('dsn = { env = "SECRET" }', 'dsn = { env = "DSN" }'))
        except tomllib.TOMLDecodeError:
            continue  # a fragment with ellipses
        if settings := {name: table for name, table in tables.items() if name in sections}:
            yield source, tomlkit.dumps(settings)


def test_no_example_gets_a_warning(tmp_path):
    judged = 0
    for source, text in list_examples():
        try:
            loaded = load(tmp_path, MINIMAL + text, ENVIRONMENT)
        except SettingsError:
            continue  # a fragment that needs other settings
        handlers = build_registry(loaded.settings.handlers.values(), run_blocking=run_directly, faults=[]).handlers
        assert list_ineffective_settings(loaded, loaded.settings, handlers, ["n1"]) == [], source
        judged += 1 + len(handlers)
    assert judged > 40

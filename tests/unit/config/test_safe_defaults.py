"""A configuration that would lose data or let somebody in is refused, and the refusal names the remedy."""

import pytest

from garbagetruck.cluster.backup.recovery.errors import RecoveryError
from garbagetruck.cluster.backup.recovery.snapshots import locate_storage
from garbagetruck.storage.postgres.address import Address
from garbagetruck.storage.postgres.tls_mode import require_tls_mode
from tests.support.configuration import MINIMAL, load, problems

DSN = "postgresql://ann:swordfish@127.0.0.1/truck"
REMOTE = "postgresql://ann:swordfish@db.example.com/truck"
ENFORCE = {"access.mode": "enforce", "access.grants": "grants.toml"}
OBSERVE = ENFORCE | {"access.mode": "observe"}
CERTIFICATE = {"api_tls.certificate": "api.pem", "api_tls.key": "api.key"}


def test_i21_a_new_cluster_waits_fifteen_minutes(tmp_path):
    assert load(tmp_path, MINIMAL).settings.cluster.initial_grace_ms_min == 900_000


# -- Listeners ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("host", ["[::]", "192.0.2.1", "n1.example.com"])
@pytest.mark.parametrize(
    ("key", "further"),
    [
        ("node.api", {}),
        ("node.http", {}),
        ("api_tls.listen", CERTIFICATE),
        ("api_tls.certificates_listen", CERTIFICATE | {"api_tls.client_authority": "ca.pem"}),
    ],
)
def test_i21_a_port_off_loopback_needs_enforced_grants(tmp_path, key, further, host):
    flags = {key: f"{host}:7000", **further}
    for access in ({}, OBSERVE, {"raft.insecure_plaintext": "true"}):
        found = problems(tmp_path, MINIMAL, flags=flags | access)
        assert [*found] == [key]
        assert "access.insecure = true" in found[key]
    for access in (ENFORCE, {"access.insecure": "true"}, OBSERVE | {"access.insecure": "true"}):
        assert load(tmp_path, MINIMAL, flags=flags | access).warnings == ()


def test_i21_the_address_of_a_member_counts_if_the_node_listens_on_it(tmp_path):
    text = MINIMAL.replace("127.0.0.1:7101", "192.0.2.1:7101").replace("127.0.0.1:7201", "192.0.2.1:7201")
    assert [*problems(tmp_path, text)] == ["node.api", "node.http"]
    assert load(tmp_path, text + 'api = "127.0.0.1:1"\nhttp = "127.0.0.1:2"').settings.api_listen.is_loopback


# -- Settings without effect -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("key", "value", "kind"), [("dsn", DSN, "postgres"), ("folder", "copies", "directory")])
def test_i21_a_location_alone_keeps_the_backup(tmp_path, key, value, kind):
    in_file = load(tmp_path, MINIMAL + f'[storage]\n{key} = "{value}"')
    in_variable = load(tmp_path, MINIMAL, {f"GARBAGETRUCK_STORAGE_{key.upper()}": value})
    for each in (in_file, in_variable):
        assert (each.settings.storage.kind, each.settings.storage.is_used) == (kind, True)


@pytest.mark.parametrize(
    ("text", "key"),
    [
        (f'[storage]\nkind = "memory"\ndsn = "{DSN}"', "storage.dsn"),
        (f'[storage]\nkind = "directory"\ndsn = "{DSN}"', "storage.dsn"),
        (f'[storage]\nkind = "directory"\nfolder = "a"\ndsn = "{DSN}"', "storage.dsn"),
        (f'[storage]\nfolder = "a"\ndsn = "{DSN}"', "storage"),
        (f'[storage]\ndsn = "{DSN}?hostaddr=127.0.0.1"', "storage.dsn"),
        ('[storage]\nkind = "directory"', "storage.folder"),
        ('[storage]\nkind = "memory"\nfolder = "a"', "storage.folder"),
        ('[storage]\npassword_file = "a"', "storage.password_file"),
        ('[storage]\nsnapshot_interval = "1m"', "storage.snapshot_interval"),
        ('[storage]\narchive_interval = "1s"', "storage.archive_interval"),
        ('[access]\ngrants = "grants.toml"', "access.grants"),
        ('[access]\ngrants = "grants.toml"\ninsecure = true', "access.grants"),
    ],
)
def test_i21_a_setting_whose_lack_of_effect_does_harm_is_refused(tmp_path, text, key):
    found = problems(tmp_path, MINIMAL + text)
    assert [*found] == [key]
    assert "swordfish" not in found[key]


@pytest.mark.parametrize(
    ("name", "key"),
    [
        ("STORAGE_DNS", "storage.dsn"),
        ("STORAGE_FOLDR", "storage.folder"),
        ("STORAGE_URL", "storage.dsn"),
        ("STORAGE_DSN_FILE", "storage.dsn"),
        ("STORAGE_DIRECTORY", "storage"),
        ("INITIAL_GRACE_MIN", "cluster.initial_grace_min"),
        ("CLUSTER_INITIAL_GRACE", "cluster.initial_grace_min"),
    ],
)
def test_i21_a_misspelled_variable_that_protects_data_is_refused(tmp_path, name, key):
    assert f"GARBAGETRUCK_{name} is not a setting" in problems(tmp_path, MINIMAL, {f"GARBAGETRUCK_{name}": DSN})[key]


def test_the_variables_of_a_platform_or_a_client_stop_no_node(tmp_path):
    assert load(tmp_path, MINIMAL, {"GARBAGETRUCK_STORAGE_PORT": "tcp://192.0.2.1:5432"}).settings.node.id == "n1"
    assert load(tmp_path, MINIMAL, {"GARBAGETRUCK_INSECURE_PLAINTEXT": "1"}).warnings == ()


# -- TLS to the database -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("rest", "environment", "is_refused"),
    [
        ("db.example.com/t", {}, True),
        ("localhost,192.0.2.1/t", {}, True),
        ("/t?host=/run,db.example.com", {}, True),
        ("db.example.com/t?host=/run", {}, True),
        ("db.example.com/t?sslrootcert=ca.pem", {}, True),
        ("db.example.com/t", {"PGSSLMODE": ""}, True),
        ("/t", {"PGHOST": "/run,db.example.com"}, True),
        ("/t?service=open", {}, True),
        ("db.example.com/t?service=missing", {}, True),
        ("localhost,127.0.0.2:5/t", {"PGHOST": "db.example.com"}, False),
        ("[::1]/t", {}, False),
        ("%2Frun/t", {}, False),
        ("/t?host=/run", {}, False),
        ("/t", {}, False),
        ("db.example.com/t?sslmode=disable", {}, False),
        ("db.example.com/t?sslmode=prefer", {}, False),
        ("db.example.com/t?ssl=true", {}, False),
        ("db.example.com/t?sslrootcert=system", {}, False),
        ("db.example.com/t", {"PGSSLMODE": "require"}, False),
        ("/t?service=closed", {}, False),
    ],
)
def test_i21_another_machine_needs_an_sslmode(tmp_path, rest, environment, is_refused):
    (file := tmp_path / "services").write_text("[open]\nhost=db\n[closed]\nhost=db\nsslmode=verify-full\n")
    address = Address(f"postgresql://ann:swordfish@{rest}")
    environment = environment | {"PGSERVICEFILE": str(file)}
    if is_refused:
        with pytest.raises(ValueError, match="has no sslmode; append sslmode=verify-full"):
            require_tls_mode(address, environment)
    else:
        require_tls_mode(address, environment)


def test_i21_a_storage_without_sslmode_is_refused(tmp_path):
    found = problems(tmp_path, MINIMAL, flags={"storage.dsn": REMOTE})
    assert "append sslmode=verify-full" in found["storage.dsn"]
    assert "swordfish" not in found["storage.dsn"]
    assert load(tmp_path, MINIMAL, {"PGSSLMODE": "require"}, {"storage.dsn": REMOTE}).warnings == ()


def test_i21_a_command_refuses_a_source_without_sslmode(monkeypatch):
    monkeypatch.delenv("PGSSLMODE", raising=False)
    with pytest.raises(RecoveryError, match="has no sslmode"):
        locate_storage(REMOTE, None, "")


def test_a_node_with_enforced_grants_starts_without_sslmode_and_says_that_it_needs_tls(tmp_path):
    (warning,) = load(tmp_path, MINIMAL, flags=ENFORCE | {"storage.dsn": REMOTE}).warnings
    assert "unless the server offers TLS" in warning


# -- The root of `init --scratch` --------------------------------------------------------------------------------------

GRANT = '[scratch]\nnamespaces = ["scratch"]\ncleanups = ["/srv/tmp/"]'


@pytest.mark.parametrize(
    ("own", "grants", "trash"),
    [
        ("", GRANT, "0s"),
        ('trash = "1d"', GRANT, "1d"),
        ("", GRANT.replace("/srv/tmp/", "/srv/other/"), None),
        ("", GRANT.replace('["scratch"]', '["default"]'), None),
        ("", "", None),
        ("", "[", None),
    ],
)
def test_i21_only_the_scratch_root_has_no_trash_by_default(tmp_path, own, grants, trash):
    (tmp_path / "grants.toml").write_text(grants)
    access = '[access]\nmode = "enforce"\ngrants = "grants.toml"\n'
    text = MINIMAL + access + f'[handlers.tmp]\nkind = "file"\nroots = ["/srv/tmp"]\n{own}'
    assert load(tmp_path, text).settings.handlers["tmp"].options.get("trash") == trash

"""A library that is installed but cannot be imported disables what needs it, and the node serves."""

import os

import pytest
import tomlkit

import garbagetruck
from tests.integration.cleanup.stores import CREDENTIALS
from tests.support.node_process import check, node
from tests.support.one_node import prepared
from tests.support.waiting import until

BROKEN = {
    "asyncpg": "raise SystemExit('asyncpg does not support this system')",
    "botocore": "raise AttributeError('botocore has moved')",
    "lightkube": "",  # it has none of its names
}


@pytest.fixture
def place(tmp_path, closed_port):
    address, dsn = f"http://127.0.0.1:{closed_port}", f"postgresql://a@127.0.0.1:{closed_port}/a?sslmode=disable"
    credentials = {name: {"env": name.upper()} for name in CREDENTIALS}
    row = {
        "parameters": {"id": "integer"},
        "target": "uploads/:id",
        "steps": [{"sql": "DELETE FROM a WHERE id = :id AND token < :fencing_token"}],
    }
    pods = {"cluster": "c", "verify_cluster": False, "kinds": ["pods"], "namespaces": ["n"], "label": "a=b"}
    (tmp_path / "dsn").write_text(dsn)
    place = prepared(tmp_path / "cluster")
    config = tomlkit.parse((place.folder / "n1.toml").read_text()).unwrap()
    config["storage"] = {"kind": "postgres", "dsn": dsn}
    config["handlers"] |= {
        "blobs": {"kind": "s3", "endpoint_url": address, "fence": "none", "buckets": {"media": ["tmp/"]}},
        "kube": {"kind": "kubernetes", "server": address, "service_account": str(tmp_path), **pods},
        "rows": {"kind": "sql", "dsn": {"file": str(tmp_path / "dsn")}, "statements": {"row": row}},
    }
    config["handlers"]["blobs"]["credentials"] = credentials
    (place.folder / "n1.toml").write_text(tomlkit.dumps(config))
    return place


@pytest.fixture
def environment(tmp_path):
    for name, text in BROKEN.items():
        (tmp_path / f"site/{name}").mkdir(parents=True)
        (tmp_path / f"site/{name}/__init__.py").write_text(text)
    secrets = {name.upper(): value for name, value in CREDENTIALS.items()}
    return os.environ | secrets | {"PYTHONPATH": str(tmp_path / "site")}


@pytest.mark.long
def test_node_serves_and_names_each_library(place, environment):
    with node(place.folder / "n1.toml", environment), garbagetruck.connect_sync(place.api, timeout=30) as truck:

        def problems():
            return [each for each in truck.status().warnings if "a library cannot be imported" in each]

        until(lambda: len(problems()) == 4)  # three handlers, and the storage
        assert [sum(name in each for each in problems()) for name in BROKEN] == [2, 1, 1]
        with truck.temp_file(place.files) as made:
            pass
        until(lambda: not made.path.exists())


@pytest.mark.long
def test_config_check_names_each_library(place, environment):
    code, said = check(place.folder / "n1.toml", environment)
    assert (code != 0, said.count("a library cannot be imported"), "Traceback" in said) == (True, 4, False)

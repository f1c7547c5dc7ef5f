"""The service under crashes, outages and mistakes. `advance` skips time, and runs the cleanups that fall due.

Each test has a real GarbageTruck node, and a schema of its own in the PostgreSQL database of DATABASE_URL.
"""

import io
import json
import os
import zipfile
from pathlib import Path
from types import SimpleNamespace
from uuid import uuid4

import pytest
from fastapi.testclient import TestClient

import app

pytest_plugins = ["garbagetruck.testing"]

HERE = Path(__file__).parent
RESULT = '{"article": "apples", "cents": 120}\n{"article": "pears", "cents": 95}\n'
client = TestClient(app.api)


class Killed(BaseException):
    """Ends a call where its process would have died."""


@pytest.fixture
def cluster(garbagetruck_cluster, monkeypatch, tmp_path):
    """The node runs handlers.toml itself, as in production."""
    schema, url = f"test_{uuid4().hex}", os.environ["DATABASE_URL"]
    url += f"{'&' if '?' in url else '?'}options=-csearch_path%3D{schema}"
    monkeypatch.setenv("DATABASE_URL", url)
    with app.connect() as database:
        database.execute(f"CREATE SCHEMA {schema}; {(HERE / 'schema.sql').read_text()}")
        garbagetruck_cluster.load_handlers(HERE / "handlers.toml")
        monkeypatch.setattr(app, "RESULTS", tmp_path / "results")
        monkeypatch.setattr(app, "SCRATCH", None)
        yield garbagetruck_cluster
        database.execute(f"DROP SCHEMA {schema} CASCADE")


@pytest.fixture(autouse=True)
def bucket(cluster, monkeypatch):
    """The objects that were written, by URL. Those that the node has cleaned are in `cluster.cleaned`."""
    objects = {}

    def put_object(**request):
        objects[f"s3://{request['Bucket']}/{request['Key']}"] = request["Body"].read().decode()

    monkeypatch.setattr(app, "BUCKET", "s3://prices/results/")
    monkeypatch.setattr(app, "s3", lambda: SimpleNamespace(put_object=put_object))
    return objects


def upload(rows="apples,120\npears,95\n", name="fruit.csv"):
    with zipfile.ZipFile(content := io.BytesIO(), "w") as archive:
        archive.writestr(name, rows)
    return client.put("/uploads/monday", content=content.getvalue()).status_code


def status():
    return client.get("/uploads/monday").json()


def result():
    return (app.RESULTS / "monday.jsonl").read_text()


def leftovers(cluster):
    return list(cluster.root.glob("[!.]*"))


def kill(cluster):
    cluster.crash()
    raise Killed


def test_only_the_results_stay(cluster, bucket):
    assert [upload(), upload()] == [202, 409]
    cluster.advance("6d")  # the worker is down
    app.run_next_job()
    cluster.advance("30d")
    assert bucket == {status()["url"]: RESULT}
    assert status()["url"] not in cluster.cleaned
    assert result() == RESULT
    assert leftovers(cluster) == []


def test_a_spreadsheets_file_is_read():
    upload("\ufeffapples,120\r\npears,95\r\n\r\n", "FRUIT.CSV")
    app.run_next_job()
    assert result() == RESULT


@pytest.mark.parametrize(("rows", "name"), [("apples,cheap\n", "fruit.csv"), ("apples,120\n", "fruit.txt")])
def test_a_bad_upload_is_rejected(cluster, rows, name):
    upload(rows, name)
    app.run_next_job()
    cluster.advance("1m")
    assert (status()["state"], leftovers(cluster), app.RESULTS.exists()) == ("rejected", [], False)


@pytest.mark.parametrize("step", ["convert", "copy_in_bucket", "record"])
def test_a_killed_job_runs_again(cluster, bucket, monkeypatch, step):
    upload()
    with monkeypatch.context() as patch, pytest.raises(Killed):
        patch.setattr(app, step, lambda *_: kill(cluster))
        app.run_next_job()
    cluster.advance("1h")
    assert [each.suffix for each in leftovers(cluster)] == [".zip"]

    app.sql("UPDATE uploads SET due = now()")  # the database's clock has not moved
    app.run_next_job()
    cluster.advance("1m")
    assert result() == RESULT
    assert (status()["state"], leftovers(cluster)) == ("done", [])
    assert bucket.keys() - cluster.cleaned == {status()["url"]}


@pytest.mark.parametrize("later", ["1s", "1h"])
def test_a_second_run_changes_nothing(cluster, bucket, later):
    upload()
    (job,) = app.sql("SELECT name, ticket FROM uploads")
    app.process(**job)
    first = status()
    cluster.advance(later)
    app.process(**job)
    cluster.advance("1h")
    assert (status(), bucket.keys() - cluster.cleaned) == (first, {first["url"]})


def test_an_outage_only_delays_a_job(cluster):
    upload()
    with cluster.unavailable():
        app.run_next_job()
        cluster.advance("30d")
    assert status()["state"] == "waiting"
    app.sql("UPDATE uploads SET due = now()")
    app.run_next_job()
    assert status()["state"] == "done"


def test_a_lost_upload_is_queued_again_once_it_is_back(cluster):
    upload()
    (path,) = leftovers(cluster)
    content = path.read_bytes()
    cluster.advance("8d")  # longer than the ticket
    app.run_next_job()
    app.requeue()
    assert app.lost_uploads() == {"monday": path}

    path.write_bytes(content)  # as `trash restore` does
    app.requeue()
    app.run_next_job()
    cluster.advance("1m")
    assert (status()["state"], leftovers(cluster)) == ("done", [])


def test_only_the_rows_of_a_finished_import_stay(cluster, monkeypatch, tmp_path):
    (file := tmp_path / "monday.jsonl").write_text(RESULT)
    app.import_prices(file)
    dies_at_pears = SimpleNamespace(loads=lambda line: kill(cluster) if "pears" in line else json.loads(line))
    monkeypatch.setattr(app, "json", dies_at_pears)
    with pytest.raises(Killed):
        app.import_prices(file)
    assert len(app.sql("SELECT * FROM prices")) == 3

    cluster.advance("1h")
    assert len(app.sql("SELECT * FROM prices")) == len(app.sql("SELECT * FROM finished_prices")) == 2

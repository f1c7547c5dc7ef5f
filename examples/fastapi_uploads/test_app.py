"""The service under retries, crashes, shutdowns and outages. `advance` skips time, and runs due cleanups."""

import asyncio
import hashlib
import threading
import time

import pytest
from fastapi.testclient import TestClient

import app
import garbagetruck
from app import checksum

PICTURE = b"a picture"
NOTHING = ({}, {})


class Killed(Exception):
    """Ends a request where the process would have died."""


def upload(client):
    return client.post("/uploads", content=PICTURE).raise_for_status().json()["id"]


def confirm(client, upload_id):
    return client.post(f"/uploads/{upload_id}/confirm").status_code


def wait_for(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def wait_for_job(stored, upload_id):
    """Returns when the job has stored its result and given its lease back."""
    wait_for(lambda: stored()[0][upload_id].sha256 == hashlib.sha256(PICTURE).hexdigest())
    with garbagetruck.connect_sync() as truck:
        wait_for(lambda: not list(truck.list_leases()))


def test_abandoned_upload_is_deleted_after_an_hour(garbagetruck_cluster, client, stored):
    upload_id = upload(client)
    garbagetruck_cluster.advance("59m")
    assert stored()[1] == {upload_id: PICTURE}
    garbagetruck_cluster.advance("2m")
    assert stored() == NOTHING
    assert garbagetruck_cluster.cleaned[-1] == f"uploads/{upload_id}"
    assert confirm(client, upload_id) == 404


def test_a_confirmed_upload_stays_until_it_is_deleted(garbagetruck_cluster, client, stored):
    upload_id = upload(client)
    garbagetruck_cluster.advance("59m")
    assert confirm(client, upload_id) == 200
    wait_for_job(stored, upload_id)
    garbagetruck_cluster.advance("30d")
    assert client.get(f"/uploads/{upload_id}").content == PICTURE

    assert client.delete(f"/uploads/{upload_id}").status_code == 204
    assert confirm(client, upload_id) == 404
    garbagetruck_cluster.advance("61m")
    assert stored() == NOTHING


def test_upload_of_a_silent_client_is_deleted(garbagetruck_cluster, client, stored, monkeypatch):
    async def goes_silent(_request):
        yield PICTURE
        await asyncio.Event().wait()

    monkeypatch.setattr("fastapi.Request.stream", goes_silent)
    monkeypatch.setattr(app, "SILENCE_S_MAX", 0.05)
    assert client.post("/uploads").status_code == 408
    garbagetruck_cluster.advance("10m")
    assert stored() == NOTHING


def test_retries_leave_one_copy(garbagetruck_cluster, client, stored):
    upload(client)  # its answer never reached the client
    upload_id = upload(client)
    assert [confirm(client, upload_id), confirm(client, upload_id)] == [200, 200]
    garbagetruck_cluster.advance("2h")
    rows, files = stored()
    assert (list(rows), files) == ([upload_id], {upload_id: PICTURE})


@pytest.mark.parametrize("step", ["app.write", "anyio.Path.rename"], ids=["before the row", "after the row"])
def test_a_crash_during_an_upload_leaves_nothing(garbagetruck_cluster, client, stored, monkeypatch, step):
    async def crash(*_):
        garbagetruck_cluster.crash()
        raise Killed

    monkeypatch.setattr(step, crash)
    with pytest.raises(Killed):
        upload(client)
    assert stored() != NOTHING
    garbagetruck_cluster.advance("61m")
    assert stored() == NOTHING


def test_a_request_that_stalls_past_its_cleanup_fails(garbagetruck_cluster, client, stored, monkeypatch):
    sql = app.Service.sql

    async def stall(service, statement, **values):
        if statement.startswith("INSERT"):
            garbagetruck_cluster.crash()  # a paused process renews nothing, either
            await garbagetruck_cluster.advance_async("61m")
        return await sql(service, statement, **values)

    monkeypatch.setattr(app.Service, "sql", stall)
    assert client.post("/uploads", content=PICTURE).status_code == 503
    assert stored() == NOTHING


def test_confirmation_during_outage_keeps_upload(garbagetruck_cluster, stored):
    with TestClient(app.app) as client:
        upload_id = upload(client)
    with garbagetruck_cluster.unavailable(), TestClient(app.app) as client:
        assert confirm(client, upload_id) == 200
    garbagetruck_cluster.advance("30d")  # the service is gone, and only `keep_if` protects the upload
    assert stored()[1] == {upload_id: PICTURE}


def test_an_outage_refuses_uploads_and_delays_jobs(garbagetruck_cluster, client, stored, caplog):
    upload_id = upload(client)
    with garbagetruck_cluster.unavailable():
        assert client.post("/uploads", content=PICTURE).status_code == 503
        assert confirm(client, upload_id) == 200
        assert client.get(f"/uploads/{upload_id}").content == PICTURE
        wait_for(lambda: "will run again" in caplog.text)
    wait_for_job(stored, upload_id)
    assert stored()[1] == {upload_id: PICTURE}


@pytest.fixture
def endless_job(monkeypatch):
    """Makes the background job run until it is cancelled. The event is set once it has begun."""
    begun = threading.Event()

    async def work(_path):
        begun.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(app, "checksum", work)
    return begun


def test_interrupted_job_runs_after_restart(garbagetruck_cluster, stored, endless_job, monkeypatch):
    with TestClient(app.app) as client:  # leaving it does what SIGTERM does
        upload_id = upload(client)
        confirm(client, upload_id)
        assert endless_job.wait(30)
    garbagetruck_cluster.advance("1d")
    monkeypatch.setattr(app, "checksum", checksum)
    with TestClient(app.app):
        wait_for_job(stored, upload_id)


def test_running_job_delays_upload_deletion(garbagetruck_cluster, stored, endless_job):
    with TestClient(app.app) as client:
        upload_id = upload(client)
        confirm(client, upload_id)
        assert endless_job.wait(30)
        assert client.delete(f"/uploads/{upload_id}").status_code == 204
        garbagetruck_cluster.advance("1d")
        assert stored()[1] == {upload_id: PICTURE}
    garbagetruck_cluster.advance("61m")
    assert stored() == NOTHING


def test_an_upload_that_is_too_large_leaves_nothing(garbagetruck_cluster, client, stored, monkeypatch):
    monkeypatch.setattr(app, "UPLOAD_BYTES_MAX", len(PICTURE) - 1)
    assert client.post("/uploads", content=PICTURE).status_code == 413
    garbagetruck_cluster.advance("1m")
    assert stored() == NOTHING

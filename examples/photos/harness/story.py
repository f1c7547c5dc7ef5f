"""A program that plays the customers, and checks each step in the bucket and the table. A failure ends it."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from uuid import UUID

import psycopg
from rq import Worker
from rq.command import send_kill_horse_command

import garbagetruck
from examples.photos import app
from examples.photos.harness.servers import stop
from examples.upload_workflow.harness.customers import paint
from examples.upload_workflow.png import shrink
from garbagetruck.base.children import python

WAIT_S_MAX = 90.0
POLL_S = 0.1


def main() -> None:
    with ExitStack() as stack:
        photo = upload_and_edit_with_a_crash(start_worker(stack))
        save_one_and_abandon_another(photo)
    replace(photo)
    delete_and_restore(photo)


def start_worker(stack: ExitStack) -> subprocess.Popen[bytes]:
    with Path("worker.log").open("wb") as log:
        process = subprocess.Popen([*python(), "-m", "rq.cli", "worker"], stdout=log, stderr=log)  # noqa: S603 - our own
    stack.callback(stop, process)
    wait_until("the worker runs", lambda: bool(Worker.all(connection=app.queue.connection)))
    return process


def upload_and_edit_with_a_crash(worker: subprocess.Popen[bytes]) -> UUID:
    """Kill the job after it has written its result, and wait for its second run."""
    worker.send_signal(signal.SIGSTOP)  # until the obstacle stands
    photo = app.upload(paint(1))
    original = key_of(photo)
    require("the upload is stored", read(original) == paint(1))
    say("upload", "The object is in MinIO, its pending row in PostgreSQL, and its job in Redis. A lease holds the row.")

    with psycopg.connect(os.environ["DATABASE_URL"]) as obstacle:
        obstacle.execute("SELECT FROM photos FOR UPDATE")  # the job will stop at its UPDATE
        worker.send_signal(signal.SIGCONT)
        wait_until("the job has written its result", lambda: objects() != {original})
        (leftover,) = objects() - {original}
        (registered,) = Worker.all(connection=app.queue.connection)
        send_kill_horse_command(app.queue.connection, registered.name)
        wait_until("the job runs again", lambda: bool(objects() - {original, leftover}))
    say("crash", "The worker's job was killed with SIGKILL, and left an object that no row names.")

    wait_until("the photo is edited", lambda: key_of(photo) != original)
    require("the row names the second run's result", key_of(photo) != leftover)
    require("the result is right", read(key_of(photo)) == shrink(paint(1)))
    say("edit", "The job ran again. The row names its result.")
    return photo


def save_one_and_abandon_another(photo: UUID) -> None:
    app.save(photo)
    draft = app.upload(paint(2))
    wait_until("the draft is edited", lambda: read(key_of(draft)) == shrink(paint(2)))
    abandoned = key_of(draft)

    wait_until("all leases have ended, and their cleanups have run", lambda: not has_drafts())
    require("the saved photo stays", read(key_of(photo)) == shrink(paint(1)))
    say("save", "The photo was saved, so its row outlived its leases.")
    require("the draft's row is gone", not key_of(draft))
    wait_until("the draft's object is gone", lambda: abandoned not in objects())
    say("abandon", "Nobody saved a second upload. Its row went with its leases, and its object followed.")


def replace(photo: UUID) -> None:
    old = key_of(photo)
    app.replace(old, paint(3))
    require("the undo window holds the old object", old in objects())
    wait_until("only the new object is left", lambda: objects() == {key_of(photo)})
    require("the new object stays", read(key_of(photo)) == paint(3))
    say("replace", "The row names a new object. The old one is gone, like the originals and the crash's leftover.")


def delete_and_restore(photo: UUID) -> None:
    key = key_of(photo)
    (backup,) = app.sql("SELECT * FROM photos")
    app.delete(photo)
    require("the undo window holds the deleted photo", objects() == {key})
    wait_until("the bucket has no photo", lambda: not objects())
    say("delete", "A plain DELETE removed the row, and its object followed. The bucket has no photo left.")

    app.sql("INSERT INTO photos VALUES (%s, %s, %s, %s)", *backup)
    wait_until("the photo is back", lambda: read(key) == paint(3))
    require("no other object is back", objects() == {key})
    say("restore", "The row was restored from a backup, and its photo came back by itself.")


def key_of(photo: UUID) -> str:
    """Return the key in the photo's row, or an empty string if the row is gone."""
    rows = app.sql("SELECT key FROM photos WHERE id = %s", photo)
    return str(rows[0][0]) if rows else ""


def objects() -> set[str]:
    """Return the keys of the pictures in the bucket, without those of which only an old version is left."""
    listed = app.s3.list_objects_v2(Bucket="media").get("Contents", [])
    return {each["Key"] for each in listed if each["Key"].endswith(".png")}


def read(key: str) -> bytes:
    if key:
        with suppress(app.s3.exceptions.NoSuchKey):
            return bytes(app.s3.get_object(Bucket="media", Key=key)["Body"].read())
    return b""


def has_drafts() -> bool:
    with garbagetruck.connect_sync() as truck:
        return any(each.name.startswith("drafts/") for each in truck.resources.list())


def wait_until(expected: str, is_true: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + WAIT_S_MAX
    while not is_true():
        require(expected, time.monotonic() < deadline_s)
        time.sleep(POLL_S)


def require(expected: str, is_true: bool) -> None:
    if not is_true:
        rows = app.sql("SELECT * FROM photos")
        sys.exit(f"Expected: {expected}.\nObjects: {sorted(objects())}\nRows: {rows}")


def say(step: str, result: str) -> None:
    print(f"{step:8} {result}", flush=True)


if __name__ == "__main__":
    main()

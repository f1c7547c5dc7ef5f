"""A program that plays the customers, and checks each step in the bucket and the table. A failure ends it."""

import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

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
    picture = paint(1)
    photo = app.upload(picture)
    require("the upload is stored", read(key_of(photo)) == picture)
    say("upload", "The object is in MinIO, its pending row in PostgreSQL, and its ticket in Redis.")

    with ExitStack() as stack:
        edit_with_a_crash(photo, stack)
        require("the result is right", read(key_of(photo)) == shrink(picture))
        say("edit", "The job ran again with the same ticket. The row names its result.")
        save_one_and_abandon_another(photo)
    replace(photo)
    delete(photo)


def edit_with_a_crash(photo: int, stack: ExitStack) -> None:
    """Start the worker, kill its job after that has written its result, and wait for the job's second run."""
    original = key_of(photo)
    with psycopg.connect(os.environ["DATABASE_URL"]) as obstacle, Path("worker.log").open("wb") as log:
        obstacle.execute("SELECT FROM photos FOR UPDATE")  # the job will stop at its UPDATE
        process = subprocess.Popen([*python(), "-m", "rq.cli", "worker"], stdout=log, stderr=log)  # noqa: S603 - our own
        stack.callback(stop, process)
        wait_until("the job has written its result", lambda: objects() != {original})
        (leftover,) = objects() - {original}
        (worker,) = Worker.all(connection=app.queue.connection)
        send_kill_horse_command(app.queue.connection, worker.name)
        wait_until("the job runs again", lambda: objects() > {original, leftover})
    say("crash", "The worker's job was killed with SIGKILL, and left an object that no row names.")
    wait_until("the photo is edited", lambda: key_of(photo) != original)
    require("the row names the second run's result", key_of(photo) != leftover)


def save_one_and_abandon_another(photo: int) -> None:
    app.save(photo)
    saved = key_of(photo)
    draft = app.upload(paint(2))
    wait_until("the draft is edited", lambda: read(key_of(draft)) == shrink(paint(2)))

    wait_until("only the saved photo is left", lambda: objects() == {saved})
    wait_until("the cluster has forgotten the saved photo", lambda: not is_tracked())
    require("the saved photo stays", objects() == {saved} and key_of(photo) == saved)
    say("save", "The row alone holds the edited photo. The original and the crash's leftover are gone.")
    require("the draft's row went with its object", not key_of(draft))
    say("abandon", "Nobody saved a second upload. Its row and its objects are gone.")


def replace(photo: int) -> None:
    old = key_of(photo)
    app.replace(old, paint(3))
    require("the undo window holds the old object", objects() == {old, key_of(photo)})
    wait_until("the old object is gone", lambda: old not in objects())
    wait_until("the cluster has forgotten the new object", lambda: not is_tracked())
    require("the new object stays", read(key_of(photo)) == paint(3))
    say("replace", "The row names a new object. The old one went after the undo window.")


def delete(photo: int) -> None:
    key = key_of(photo)
    app.delete(photo)
    require("the undo window holds the deleted photo", objects() == {key})
    wait_until("the bucket is empty", lambda: not objects())
    require("the table is empty", not app.sql("SELECT FROM photos"))
    require("the old version stays", "Versions" in app.s3.list_object_versions(Bucket="media", Prefix=key))
    say("delete", "A plain DELETE removed the row, and its object followed. The bucket is empty.")


def key_of(photo_id: int) -> str:
    """Return the key in the photo's row, or an empty string if the row is gone."""
    rows = app.sql("SELECT key FROM photos WHERE id = %s", photo_id)
    return str(rows[0][0]) if rows else ""


def objects() -> set[str]:
    """Return the keys in the bucket, without those of which only an old version is left."""
    return {each["Key"] for each in app.s3.list_objects_v2(Bucket="media").get("Contents", [])}


def read(key: str) -> bytes:
    if key:
        with suppress(app.s3.exceptions.NoSuchKey):
            return bytes(app.s3.get_object(Bucket="media", Key=key)["Body"].read())
    return b""


def is_tracked() -> bool:
    """Return True if the cluster has a record of any object."""
    with garbagetruck.connect_sync() as truck:
        return bool(list(truck.resources.list()))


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

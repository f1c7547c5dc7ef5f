"""A photo service. Its pictures are in a bucket, its rows in PostgreSQL, and its jobs in RQ. It deletes no object."""

import os
from typing import Any
from uuid import UUID, uuid4

import boto3
import psycopg
from redis import Redis
from rq import Queue, Retry

import garbagetruck
from examples.upload_workflow.png import shrink

DRAFT_TIME = os.environ.get("DRAFT_TIME", "1d")
"""How long a photo that nobody has saved stays after its last use."""

s3 = boto3.client("s3")
queue = Queue(connection=Redis.from_url(os.environ["REDIS_URL"]))


def upload(picture: bytes) -> UUID:
    photo = uuid4()
    with garbagetruck.connect_sync() as truck:
        lease = truck.acquire(f"drafts/{photo}", ttl=DRAFT_TIME, cleanup=f"app:id={photo}")
    key = store(picture)
    sql("INSERT INTO photos VALUES (%s, %s, 'pending', %s)", photo, key, lease.fencing_token)
    queue.enqueue(edit, photo, key, retry=Retry(3))
    return photo


def save(photo: UUID) -> None:
    if not sql("UPDATE photos SET state = 'saved' WHERE id = %s RETURNING id", photo):
        raise LookupError(f"photo {photo} has expired")


def edit(photo: UUID, key: str) -> None:
    """The worker's job. It is safe to repeat, because only the first run finds a row with the original's key."""
    with (
        garbagetruck.connect_sync() as truck,
        truck.session(ttl="10s") as session,
        session.lease(f"drafts/{photo}", cleanup=f"app:id={photo}", grace=DRAFT_TIME),
    ):
        if sql("SELECT id FROM photos WHERE key = %s", key):
            picture = s3.get_object(Bucket="media", Key=key)["Body"].read()
            replace(key, shrink(picture))


def replace(old_key: str, picture: bytes) -> None:
    sql("UPDATE photos SET key = %s WHERE key = %s", store(picture), old_key)


def delete(photo: UUID) -> None:
    sql("DELETE FROM photos WHERE id = %s", photo)


def store(picture: bytes) -> str:
    key = f"photos/{uuid4().hex}.png"
    s3.put_object(Bucket="media", Key=key, Body=picture)
    return key


def sql(statement: str, *values: object) -> list[tuple[Any, ...]]:
    """Run one statement, commit it, and return its rows."""
    with psycopg.connect(os.environ["DATABASE_URL"]) as database:
        cursor = database.execute(statement, values)
        return cursor.fetchall() if cursor.description else []

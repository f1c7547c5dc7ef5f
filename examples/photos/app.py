"""A photo service. Its pictures are in a bucket, its rows in PostgreSQL, and its jobs in RQ. It deletes no object."""

import os
from typing import Any

import boto3
import psycopg
from redis import Redis
from rq import Queue, Retry

import garbagetruck
from examples.upload_workflow.png import shrink

PLACE = "s3://media/photos/"
DRAFT_TIME = os.environ.get("DRAFT_TIME", "1d")
"""How long a photo that nobody has saved stays after its last use."""

s3 = boto3.client("s3")
queue = Queue(connection=Redis.from_url(os.environ["REDIS_URL"]))


def upload(picture: bytes) -> int:
    with garbagetruck.temp_file(PLACE, suffix=".png", grace=DRAFT_TIME) as photo:
        s3.put_object(Bucket=photo.bucket, Key=photo.key, Body=picture)
        [(photo_id,)] = sql("INSERT INTO photos (key, state) VALUES (%s, 'pending') RETURNING id", photo.key)
        queue.enqueue(edit, photo.hand_over("7d"), retry=Retry(3), description=f"edit photo {photo_id}")
    return int(photo_id)


def edit(ticket: str) -> None:
    """The worker's job. It is safe to repeat, because only the first run finds a row with the original's key."""
    with garbagetruck.use(ticket) as original:
        picture = s3.get_object(Bucket=original.bucket, Key=original.key)["Body"].read()
        replace(original.key, shrink(picture))
        original.end_ticket()


def save(photo_id: int) -> None:
    if not sql("UPDATE photos SET state = 'saved' WHERE id = %s RETURNING id", photo_id):
        raise LookupError(f"photo {photo_id} has expired")


def replace(old_key: str, picture: bytes) -> None:
    with garbagetruck.temp_file(PLACE, suffix=".png", grace=DRAFT_TIME) as photo:
        s3.put_object(Bucket=photo.bucket, Key=photo.key, Body=picture)
        sql("UPDATE photos SET key = %s WHERE key = %s", photo.key, old_key)


def delete(photo_id: int) -> None:
    sql("DELETE FROM photos WHERE id = %s", photo_id)


def sql(statement: str, *values: object) -> list[tuple[Any, ...]]:
    """Run one statement, commit it, and return its rows."""
    with psycopg.connect(os.environ["DATABASE_URL"]) as database:
        cursor = database.execute(statement, values)
        return cursor.fetchall() if cursor.description else []

"""A service for price lists, with no code that tidies up after a crash. README.md walks through it.

python app.py api            takes uploads, which are ZIP files with CSV files in them
python app.py worker         converts each upload into one file of JSON lines
python app.py import FILE    loads such a result into the table `prices`
python app.py lost           prints the paths of the uploads that were deleted before their job
python app.py requeue        queues those again that are back from the trash
"""

import csv
import json
import logging
import os
import sys
import time
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any
from uuid import uuid4

import botocore.session
import fastapi
import psycopg
import uvicorn
from psycopg.rows import DictRow, dict_row

import garbagetruck

RESULTS = Path(os.environ.get("RESULTS", "results"))
SCRATCH = os.environ.get("SCRATCH")  # without it, scratch lies beside the uploads
BUCKET = os.environ.get("BUCKET")  # such as s3://prices/results/; without it, results are only files

logger = logging.getLogger("prices")


def connect() -> psycopg.Connection[DictRow]:
    return psycopg.connect(os.environ["DATABASE_URL"], autocommit=True, row_factory=dict_row)


def sql(statement: str, *values: object) -> list[DictRow]:
    """Run and commit one statement, and return its rows."""
    with connect() as database:
        cursor = database.execute(statement, values)
        return cursor.fetchall() if cursor.description else []


# -- The API -----------------------------------------------------------------------------------------------------------

api = fastapi.FastAPI()
Name = Annotated[str, fastapi.Path(pattern=r"^[a-z0-9-]{1,64}$")]  # it becomes the name of a file


@api.put("/uploads/{name}", status_code=202)
def upload(name: Name, content: Annotated[bytes, fastapi.Body(media_type="application/zip")]) -> DictRow:
    if not enqueue(name, content):
        raise fastapi.HTTPException(409, "There is an upload of this name already.")
    return {"state": "waiting", "url": None}


@api.get("/uploads/{name}")
def status(name: Name) -> DictRow:
    if rows := sql("SELECT state, url FROM uploads WHERE name = %s", name):
        return rows[0]
    raise fastapi.HTTPException(404, "There is no such upload.")


def enqueue(name: str, content: bytes) -> bool:
    """Store an upload, and queue its ticket. Returns False if the name is taken by an upload that is not lost."""
    with garbagetruck.temp_file(prefix=f"{name}-", suffix=".zip", mode=0o660) as file:  # the worker is another user
        with file.path.open("wb") as writing:
            writing.write(content)
            writing.flush()
            os.fsync(writing)
        ticket = file.hand_over("7d")  # longer than the longest wait in the queue
        insert = """INSERT INTO uploads (name, ticket, path) VALUES (%s, %s, %s)
            ON CONFLICT (name) DO UPDATE SET ticket = excluded.ticket, path = excluded.path, state = 'waiting',
            due = now() WHERE uploads.state = 'lost' RETURNING name"""
        return bool(sql(insert, name, ticket, str(file.path)))


# -- The worker --------------------------------------------------------------------------------------------------------


def run_next_job() -> bool:
    """Returns whether one was due. A job that has recorded nothing after a minute is due again, so it may run twice."""
    jobs = sql("""UPDATE uploads SET due = now() + interval '1 minute' WHERE name = (
        SELECT name FROM uploads WHERE state = 'waiting' AND due <= now() ORDER BY due LIMIT 1 FOR UPDATE SKIP LOCKED
        ) RETURNING name, ticket""")
    for job in jobs:
        try:
            process(job["name"], job["ticket"])
        except Exception:
            logger.exception("The job of %s has failed, and will run again", job["name"])
    return bool(jobs)


def process(name: str, ticket: str) -> None:
    """Keep first, then record the result, then end the ticket."""
    try:
        with (
            garbagetruck.use(ticket) as archive,
            garbagetruck.temp_dir(SCRATCH) as work,
            garbagetruck.temp_file(SCRATCH) as result,
        ):
            if problem := convert(archive.path, work.path, result.path):
                logger.warning("The upload %s is rejected: %s", name, problem)
                record(ticket, "rejected")
            else:
                with copy_in_bucket(name, result.path) as copy:
                    result.keep_as(RESULTS / f"{name}.jsonl")
                    record(ticket, "done", copy)
            archive.end_ticket()
    except garbagetruck.Gone:
        if record(ticket, "lost"):
            logger.error("The upload %s was deleted before its job", name)  # noqa: TRY400 - alert on this line


def convert(archive: Path, folder: Path, result: Path) -> str:
    """Replace this with your own work. Returns why an upload can never be converted, and else nothing."""
    try:
        with zipfile.ZipFile(archive) as files, result.open("w") as lines:
            for name in sorted(files.namelist()):
                if name.lower().endswith(".csv") and not name.startswith("__MACOSX/"):
                    unpacked = Path(files.extract(name, folder))  # a ZIP file cannot name a place outside the folder
                    with unpacked.open(encoding="utf-8-sig", newline="") as rows:
                        for article, cents in filter(None, csv.reader(rows)):
                            print(json.dumps({"article": article, "cents": int(cents)}), file=lines)
    except (zipfile.BadZipFile, zlib.error, RuntimeError, csv.Error, ValueError) as error:
        return f"it must be a ZIP file of CSV files in UTF-8, with lines such as apples,120 ({error})"
    return "" if result.stat().st_size else "it has no CSV file with prices"


@contextmanager
def copy_in_bucket(name: str, result: Path) -> Iterator[garbagetruck.Temporary | None]:
    """Each run has an object of its own, which is deleted unless `record` keeps it."""
    if not BUCKET:
        yield None
        return
    with garbagetruck.temp_file(BUCKET, prefix=f"{name}-", suffix=".jsonl") as copy, result.open("rb") as body:
        s3().put_object(Bucket=copy.bucket, Key=copy.key, Body=body)
        yield copy


def s3() -> Any:
    return botocore.session.get_session().create_client("s3")  # or boto3.client("s3")


def record(ticket: str, state: str, copy: garbagetruck.Temporary | None = None) -> bool:
    """Only a job's first result counts, and only its copy is kept. Returns whether this was the first."""
    update = "UPDATE uploads SET state = %s, url = %s WHERE ticket = %s AND state = 'waiting'"
    with connect() as database, database.transaction():
        is_first = database.execute(update, [state, copy and str(copy), ticket]).rowcount > 0
        if is_first and copy:
            copy.keep()  # before the commit, so that no row names an object that is deleted
    return is_first


# -- The import --------------------------------------------------------------------------------------------------------


def import_prices(file: Path) -> None:
    """Rows are committed as they come. They stay only if the import is marked as finished: see handlers.toml."""
    import_id = uuid4()
    with (
        garbagetruck.connect_sync() as truck,
        truck.session(ttl="30s") as session,
        session.lease(f"imports/{import_id}", cleanup=f"prices:id={import_id}") as lease,
        connect() as database,
        file.open() as lines,
    ):
        database.execute("INSERT INTO imports (id) VALUES (%s)", [import_id])
        truck.renew(lease)  # proves that the cleanup did not run before the row existed
        for price in map(json.loads, lines):
            database.execute("INSERT INTO prices VALUES (%s, %s, %s)", [import_id, price["article"], price["cents"]])
        if not database.execute("UPDATE imports SET finished = true WHERE id = %s", [import_id]).rowcount:
            raise LookupError("the import has lost its lease, and its rows were cleaned; run it again")


# -- After a mistake ---------------------------------------------------------------------------------------------------


def lost_uploads() -> dict[str, Path]:
    return {row["name"]: Path(row["path"]) for row in sql("SELECT name, path FROM uploads WHERE state = 'lost'")}


def requeue() -> None:
    """A restored file is not tracked, and its old ticket stays `Gone`. So it gets a lease, and then a new ticket."""
    update = "UPDATE uploads SET ticket = %s, state = 'waiting', due = now() WHERE name = %s AND state = 'lost'"
    with garbagetruck.connect_sync() as truck, truck.session(ttl="30s") as session:
        for name, path in lost_uploads().items():
            if path.exists():
                cleanup = garbagetruck.Cleanup("file", path=str(path))
                with session.lease(str(path), cleanup=cleanup), truck.use(path) as file:
                    sql(update, file.hand_over("7d"), name)
                print(f"{name} is queued again")
            else:
                print(f"{name} is still lost, because there is no {path}; ask its supplier to send it again")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["api"]:
            uvicorn.run(api, port=8000, access_log=False)
        case ["worker"]:
            while True:
                if not run_next_job():
                    time.sleep(1)
        case ["import", file]:
            import_prices(Path(file))
        case ["lost"]:
            for path in lost_uploads().values():
                print(path)
        case ["requeue"]:
            requeue()
        case _:
            sys.exit(__doc__)

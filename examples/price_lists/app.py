"""A service for price lists, with no code that tidies up after a crash. `garbagetruck docs service` walks through it.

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
            if convert(archive.path, work.path, result.path):
                url = copy_to_bucket(name, result.path) if BUCKET else None
                result.keep_as(RESULTS / f"{name}.jsonl")
                record(ticket, "done", url)
            else:
                record(ticket, "rejected")
            archive.end_ticket()
    except garbagetruck.Gone:
        if record(ticket, "lost"):
            logger.error("The upload %s was deleted before its job", name)  # noqa: TRY400 - alert on this line


def convert(archive: Path, folder: Path, result: Path) -> bool:
    """Replace this with your own work. Returns False for an upload that can never be converted."""
    try:
        with zipfile.ZipFile(archive) as files:
            files.extractall(folder)  # a ZIP file cannot name a place outside the folder
        with result.open("w") as lines:
            for file in sorted(folder.rglob("*.csv")):
                with file.open(encoding="utf-8", newline="") as rows:
                    for article, cents in csv.reader(rows):
                        print(json.dumps({"article": article, "cents": int(cents)}), file=lines)
    except (zipfile.BadZipFile, zlib.error, RuntimeError, csv.Error, ValueError):  # damaged, encrypted, or no prices
        return False
    return True


def copy_to_bucket(name: str, result: Path) -> str:
    """Each run has a key of its own. So a run that dies after the keep leaves a spare copy, which no row names."""
    with garbagetruck.temp_file(BUCKET, prefix=f"{name}-", suffix=".jsonl") as copy, result.open("rb") as body:
        s3().put_object(Bucket=copy.bucket, Key=copy.key, Body=body)
        copy.keep()
        return str(copy)


def s3() -> Any:
    return botocore.session.get_session().create_client("s3")  # or boto3.client("s3")


def record(ticket: str, state: str, url: str | None = None) -> bool:
    """Only a job's first result counts. Returns whether this was the first."""
    update = "UPDATE uploads SET state = %s, url = %s WHERE ticket = %s AND state = 'waiting' RETURNING name"
    return bool(sql(update, state, url, ticket))


# -- The import --------------------------------------------------------------------------------------------------------


def import_prices(file: Path) -> None:
    """Rows are committed as they come. They stay only if the import is marked as finished: see handlers.toml."""
    import_id = uuid4()
    with (
        garbagetruck.connect_sync() as truck,
        truck.session(ttl="30s", resume=True) as session,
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
    """A restored file is not tracked, and its old ticket stays `Gone`. So it is taken as a new upload."""
    for name, path in lost_uploads().items():
        if path.exists():
            enqueue(name, path.read_bytes())
            path.unlink()
            print(f"{name} is queued again")
        else:
            print(f"{name} is still lost, because there is no {path}")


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

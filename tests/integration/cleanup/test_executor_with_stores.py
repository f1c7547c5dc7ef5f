"""Machine, executor and the handlers of stores together: from the last lease's end to the row's, and the objects'."""

import pytest

from garbagetruck.cluster.machine.records import CleanupSpec, ErasureEnd, ResourceState
from garbagetruck.cluster.machine.records.outcomes import ErasureChanged, LeaseGranted, Reason
from tests.integration.cleanup.databases import BARE, FENCED, OBSERVE, Database
from tests.integration.cleanup.one_handler import cluster_with
from tests.integration.cleanup.stores import CREDENTIALS, Bucket, account_without, bucket_of, lockable_bucket
from tests.support.machine_driver import accepted, refused
from tests.support.waiting import eventually


def of_database(database: Database, *statements: dict[str, object]) -> dict[str, object]:
    return {
        "dsn": database.dsn(),
        "password_file": str(database.server.password_file),
        "statements": {f"s{number}": each for number, each in enumerate(statements)},
    }


async def test_i1_i4_only_rows_of_ended_leases_are_removed(database: Database) -> None:
    async with cluster_with("sql", **of_database(database, database.statement(FENCED, observe=OBSERVE))) as cluster:
        leases = {}
        for key in range(20):
            leases[key], token = cluster.lease(f"rows/{key}", id=str(key))
            await database.write(key, token)
        for key in range(0, 20, 2):
            cluster.release(leases[key])
        await eventually(
            lambda: all(cluster.state_of(f"rows/{key}") is ResourceState.CLEANED for key in range(0, 20, 2))
        )
        assert (await database.rows()).keys() == set(range(1, 20, 2))


async def test_i4_too_many_rows_cause_dead_letter(database: Database) -> None:
    wide = "DELETE FROM {schema}.uploads WHERE id >= :id AND fencing_token < :fencing_token"
    async with cluster_with("sql", **of_database(database, database.statement(wide))) as cluster:
        lease_id, token = cluster.lease("rows/1", id="1")
        await database.write(1, token)
        await database.write(2, token)
        cluster.release(lease_id)
        await eventually(lambda: cluster.state_of("rows/1") is ResourceState.DEAD_LETTER)
        assert "touches 2 rows, not 0 to 1" in cluster.error_of("rows/1")
        assert (await database.rows()).keys() == {1, 2}


async def test_i4_unregistered_statement_is_dead_letter(database: Database) -> None:
    async with cluster_with("sql", **of_database(database, database.statement(FENCED))) as cluster:
        spec = CleanupSpec("store", (("id", "1"), ("statement", "former")), "sql:/store/former/1")
        cluster.release(cluster.ledger.driver.lease("rows/1", cleanup=spec).id)
        await eventually(lambda: cluster.state_of("rows/1") is ResourceState.DEAD_LETTER)
        assert "statement: is not registered; name one of s0" in cluster.error_of("rows/1")


async def test_i1_row_has_one_owner_across_statements(database: Database) -> None:
    statements = [
        database.statement(FENCED, target="uploads/:id"),
        database.statement(BARE, observe=OBSERVE, target="uploads/:id"),
    ]
    async with cluster_with("sql", **of_database(database, *statements)) as cluster:
        cluster.lease("one", statement="s0", id="42")
        spec = cluster.registry.resolve_cleanup("store", {"statement": "s1", "id": "042"})
        (outcome,) = cluster.ledger.apply(cluster.ledger.driver.acquiring("two", cleanup=spec))
        refused(outcome, Reason.TARGET_IN_USE)


async def test_i4_prefix_is_fully_removed_in_batches(versioned: Bucket) -> None:
    options: dict[str, object] = {"buckets": {versioned.name: ["jobs/"]}, "fence": "version", "objects_max": 4}
    reached = {"endpoint_url": versioned.url, "credentials": CREDENTIALS}
    async with cluster_with("s3", **options, **reached) as cluster:
        lease_id, _ = cluster.lease("jobs/7", prefix="jobs/7/")
        for number in range(10):
            await versioned.write(f"jobs/7/{number}")
        await versioned.write("jobs/70/0")
        cluster.release(lease_id)
        # Cluster time stands still here, so a failure or a delay would keep it from ending.
        await eventually(lambda: cluster.state_of("jobs/7") is ResourceState.CLEANED)
        assert await versioned.keys() == {"jobs/70/0"}


def of_bucket(bucket: Bucket, credentials=CREDENTIALS) -> dict[str, object]:
    return {"buckets": {bucket.name: ["tmp/"]}, "fence": "none", "endpoint_url": bucket.url, "credentials": credentials}


def mark(cluster, key: str) -> tuple[int, CleanupSpec]:
    spec = cluster.registry.resolve_cleanup("store", {"key": key})
    erasure_id = cluster.ledger.driver.erase(key, spec)
    cluster.ledger.advance(1)
    return erasure_id, spec


@pytest.mark.parametrize("has_versions", [True, False])
async def test_i5_i20_erased_key_is_embargoed_only_without_version_ids(minio_server, has_versions) -> None:
    async with (
        bucket_of(minio_server, versioned=has_versions) as bucket,
        cluster_with("s3", **of_bucket(bucket), objects_max=2) as cluster,
    ):
        for _ in range(5):
            await bucket.write("tmp/42")
        erasure_id, spec = mark(cluster, "tmp/42")
        ended = await eventually(lambda: cluster.ledger.driver.machine.ended_erasure(erasure_id))
        assert (ended.end, await bucket.versions()) == (ErasureEnd.ERASED, [])
        (outcome,) = cluster.ledger.apply(cluster.ledger.driver.acquiring("tmp/42", cleanup=spec))
        assert isinstance(outcome, LeaseGranted) == has_versions, outcome


@pytest.mark.parametrize("obstacle", ["s3:DeleteObjectVersion", "legal hold"])
async def test_i20_refused_erasure_stands_and_can_be_cancelled(minio_server, obstacle) -> None:
    async with bucket_of(minio_server, versioned=False) as other:
        bucket = await lockable_bucket(other)
        is_locked = obstacle == "legal hold"
        hold = {"ObjectLockLegalHoldStatus": "ON"} if is_locked else {}
        await bucket.client.put_object(Bucket=bucket.name, Key="tmp/42", Body=b"evidence", **hold)
        credentials = CREDENTIALS if is_locked else account_without(bucket, obstacle)
        async with cluster_with("s3", **of_bucket(bucket, credentials)) as cluster:
            driver = cluster.ledger.driver
            erasure_id, _ = mark(cluster, "tmp/42")

            def told() -> str:
                answer = driver.machine.handler_answer(driver.resource("tmp/42"))
                return str(answer or cluster.error_of("tmp/42"))

            assert obstacle in await eventually(told)
            assert driver.machine.ended_erasure(erasure_id) is None
            accepted(driver.one(driver.cancelling("tmp/42")), ErasureChanged)
            ended = driver.machine.ended_erasure(erasure_id)
        assert (ended.end, ended.had_begun, await bucket.keys()) == (ErasureEnd.CANCELLED, False, {"tmp/42"})

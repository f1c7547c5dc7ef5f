"""No file is lost for good when the cluster loses what it knew: the record of the surveys, or its own state (I19)."""

import asyncio
import signal
from contextlib import contextmanager

import psutil
import pytest

from garbagetruck.client import CleanupSettings
from garbagetruck.storage.embedded.server import USER
from garbagetruck.survey.places.interface import RECORD
from tests.cluster_fixtures.local import has_exited
from tests.end_to_end.places.faults import RAFT, find_leader
from tests.end_to_end.places.site import SLOW_S, Site
from tests.support.references import OWNER
from tests.support.waiting import until

pytestmark = pytest.mark.long

CREATE_BARRIER = (
    "CREATE SEQUENCE barrier",
    "GRANT SELECT ON barrier TO PUBLIC",
    """CREATE FUNCTION pass_barrier() RETURNS text LANGUAGE plpgsql AS $$ BEGIN
        WHILE (SELECT last_value FROM barrier) > 1 LOOP PERFORM pg_sleep(0.05); END LOOP;
        RETURN NULL;
    END $$""",
)
"""The function waits while the sequence is above 1. Unlike a lock, that makes a survey wait without failing."""


def test_i19_record_is_deleted(tmp_path, database, bucket):
    with Site(tmp_path / "nodes", bucket, database).declare().running() as site:
        deleted, dropped, canary, stays = site.upload(4)
        site.delete_through_rows([deleted])
        site.line("cleanup pause")
        site.drop([dropped])
        site.until_surveyed()
        with site.without_surveys():
            bucket.delete(RECORD)
        site.line("cleanup resume")
        site.delete_through_rows([canary], sparing=[dropped, stays])
        assert site.count("never_named") == 1

        site.insert([deleted])
        site.approve()
        site.until_whole([deleted, dropped, stays])


def test_i19_record_is_rolled_back(tmp_path, database, folder):
    """The old record has one file as due that has a row again, and does not know that another was deleted."""
    with Site(tmp_path / "nodes", folder, database).declare().running() as site:
        saved, deleted, canary = site.upload(3)
        site.until_surveyed()
        site.line("cleanup pause")
        site.drop([saved])
        until(lambda: site.count("due"), SLOW_S)
        earlier = folder.read(RECORD)
        site.insert([saved])
        site.until_surveyed()
        site.line("cleanup resume")
        site.delete_through_rows([deleted], sparing=[saved])

        with site.without_surveys():
            folder.write(RECORD, earlier)
        site.delete_through_rows([canary], sparing=[saved])
        site.insert([deleted])
        site.approve()
        site.until_whole([saved, deleted])


def test_i19_record_is_written_by_a_deposed_leader(tmp_path, database, folder):
    """A machine freezes in the middle of a survey, and wakes up after the next leader has deleted a file."""
    for statement in CREATE_BARRIER:
        database.run(statement, role=OWNER)
    site = Site(tmp_path / "nodes", folder, database, nodes=3, environ=RAFT, query="SELECT pass_barrier()")
    with site.declare().running():
        deleted, canary, stays = site.upload(3)
        site.until_surveyed()
        with frozen_in_survey(site) as child:
            later = site.upload(1)
            site.delete_through_rows([deleted], sparing=[stays, *later])
            site.until_surveyed()
            current = folder.read(RECORD)
            child.resume()
            until(lambda: has_exited(child.pid), SLOW_S)
            assert folder.read(RECORD) != current

        site.delete_through_rows([canary], sparing=[stays, *later])
        site.insert([deleted])
        site.approve()
        site.until_whole([deleted, stays, *later])


@contextmanager
def frozen_in_survey(site):
    """Freeze the leader, and its child after that has listed a new file. Give the child, once another node leads."""
    cluster = site.cluster
    leader = asyncio.run(find_leader(cluster))
    with site.without_surveys():
        site.write(1)
        site.database.run("SELECT setval('barrier', 2)", role=OWNER)
    until(lambda: site.database.run("SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'", role=USER), SLOW_S)
    (child,) = psutil.Process(cluster.nodes[leader].pid).children()
    cluster.signal(leader, signal.SIGSTOP)
    child.suspend()
    try:
        site.database.run("SELECT setval('barrier', 1)", role=OWNER)
        asyncio.run(find_leader(cluster, without=leader))
        yield child
    finally:
        child.resume()
        cluster.signal(leader, signal.SIGCONT)


def test_i19_cluster_is_restored_from_a_backup(tmp_path, database, folder):
    """The backup has an orphan whose file has a row again, and knows nothing of a later deletion."""
    with Site(tmp_path / "nodes", folder, database).declare().running() as site:
        saved, deleted, canary = site.upload(3)
        site.until_surveyed()
        site.truck.namespaces.set(cleanup=CleanupSettings(grace_ms_min=10_000))
        site.drop([saved])
        until(lambda: list(site.truck.resources.list()), SLOW_S)
        site.truck.namespaces.set(cleanup=CleanupSettings(grace_ms_min=1_000))
        site.line("snapshot save", str(tmp_path / "backup"))
        site.insert([saved])
        site.delete_through_rows([deleted])
        site.until_whole([saved])

        site.restore(tmp_path / "backup")
        site.insert([deleted])
        site.delete_through_rows([canary], sparing=[saved])
        site.until_whole([saved, deleted])


def test_i19_backup_is_older_than_the_declaration(tmp_path, database, folder):
    """The backup has these files as garbage that is due. It lacks the key of the record, and of the mark."""
    with Site(tmp_path / "nodes", folder, database).running() as site:
        saved = site.upload(5)
        site.line("cleanup pause")
        site.truck.release([site.truck.acquire(each, ttl="1h", cleanup=folder.format_cleanup(each)) for each in saved])
        site.line("snapshot save", str(tmp_path / "backup"))
        site.declare().until_surveyed()
        site.line("cleanup resume")
        site.delete_through_rows(deleted := site.upload(1), sparing=saved)

        site.restore(tmp_path / "backup")
        site.line("cleanup resume")
        until(lambda: site.read_place().rival, SLOW_S)
        site.line("handler accept app --yes")
        site.delete_through_rows(site.upload(1), sparing=saved)
        assert not list(site.truck.resources.list())
        site.insert(deleted)
        site.approve()
        site.until_whole(saved + deleted)

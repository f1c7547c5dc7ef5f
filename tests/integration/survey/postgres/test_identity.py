"""The identity of a PostgreSQL database, as a role sees it that can only read."""

from contextlib import closing

from garbagetruck.storage.embedded.server import EmbeddedPostgres
from garbagetruck.survey.databases.opening import open_database
from tests.integration.survey.postgres.rig import Rig, Session
from tests.support.waiting import until


def identify(dsn):
    with closing(open_database(dsn)) as database:
        return database.identify()


def test_another_database_differs_and_a_migration_does_not(rig, primary):
    before = identify(rig.get_dsn())
    rig.run("CREATE TABLE t (key text); CHECKPOINT")
    with Rig(primary) as other:
        assert identify(rig.get_dsn()) == before != identify(other.get_dsn())


def test_control_file_may_be_withheld(rig, primary):
    with Rig(primary) as other:
        for each in (rig, other):
            each.run("REVOKE ALL ON FUNCTION pg_control_checkpoint FROM PUBLIC")
        assert identify(rig.get_dsn()) == identify(rig.get_dsn()) != identify(other.get_dsn())


def test_recovery_changes_it_at_once_and_a_restart_does_not(binaries, servers_folder):
    folder = servers_folder / f"recovered-{binaries.version}"

    def start():
        return EmbeddedPostgres(folder, binaries, durable=False, options={"wal_level": "replica"})

    def identify_as_reader(server):
        return identify(f"postgresql://reader:pw@127.0.0.1:{server.port}/postgres")

    with start() as server, closing(Session(server)) as admin:
        admin.run("CREATE ROLE reader LOGIN PASSWORD 'pw'")
        first = identify_as_reader(server)
    with start() as server:
        assert identify_as_reader(server) == first
    (folder / "data/standby.signal").touch()
    with start() as server, closing(Session(server)) as admin:
        assert identify_as_reader(server) == first
        admin.run("SELECT pg_promote(false)")
        until(lambda: not admin.ask("SELECT pg_is_in_recovery()"))
        recovered = identify_as_reader(server)
        assert recovered != first
    with start() as server:
        assert identify_as_reader(server) == recovered

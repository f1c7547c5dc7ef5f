"""The storage and the `sql` handler read an address as libpq does, and weaken no guarantee that the server gives."""

import asyncio
import secrets
from urllib.parse import urlencode

import pytest

from garbagetruck.cluster.handlers.interface import NOT_OBSERVED, CleanupResult, Verdict
from garbagetruck.storage.embedded.server import USER
from garbagetruck.storage.postgres.address import Address
from garbagetruck.storage.postgres.connections import Connections
from tests.contract.storage.rigs import PostgresRig
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.databases import FENCED, HERE, Database, attempt
from tests.support.waiting import eventually


@pytest.fixture
async def database(server):
    async with Database(server, f"t{secrets.token_hex(6)}").made() as made:
        yield made


async def in_storage(database, dsn, setting):
    connections = Connections(PostgresRig(database.server).settings(dsn=dsn), lambda _: asyncio.sleep(0))
    await connections.open()
    try:
        async with connections.transaction("asking") as session:
            return await session.connection.fetchval("SELECT current_setting($1)", setting)
    finally:
        await connections.close()


async def in_handler(database, dsn, setting):
    await database.execute("CREATE TABLE seen (value text)")
    step = f"INSERT INTO {{schema}}.seen SELECT current_setting('{setting}') WHERE :id::bigint < :fencing_token"
    async with database.handler(database.statement(step), dsn=dsn, password_file="") as handler:
        assert await attempt(handler) == CleanupResult.done()
    return (await database.execute("SELECT value FROM seen"))[0][0]


async def new_role(database, password="p", setting=""):
    """The address of a new account, which ends with its password."""
    role = f"r{database.schema}"
    await database.execute(f"CREATE ROLE {role} SUPERUSER LOGIN PASSWORD '{password}'")
    if setting:
        await database.execute(f"ALTER ROLE {role} SET {setting}")
    return f"{database.dsn().replace(USER, role)}&password={password}"


both = pytest.mark.parametrize("value_of", [in_storage, in_handler])


@both
@pytest.mark.parametrize(
    ("of_role", "in_address", "used"),
    [
        ("remote_apply", "", "remote_apply"),
        ("off", "&options=-c%20synchronous_commit%3Dremote_apply", "remote_apply"),
        ("remote_write", "", "on"),
        ("remote_apply", "&synchronous_commit=off", "on"),
    ],
)
async def test_synchronous_commit_is_at_least_on(database, value_of, of_role, in_address, used):
    dsn = await new_role(database, setting=f"synchronous_commit = {of_role}")
    assert await value_of(database, dsn + in_address, "synchronous_commit") == used


async def test_i1_unless_sees_serializable_writer(database):
    """Each reads what the other writes. PostgreSQL detects that only if both are serializable."""
    dsn = await new_role(database, setting="default_transaction_isolation = serializable")
    await database.write(42, 50)
    await database.execute("CREATE TABLE invoices (upload bigint)")
    statement = database.statement(FENCED, unless="SELECT FROM {schema}.invoices WHERE upload = :id")
    async with (
        database.handler(statement, dsn=dsn, password_file="", lock_timeout="10s") as handler,
        database.application() as application,
    ):
        await application.execute("BEGIN ISOLATION LEVEL SERIALIZABLE; LOCK uploads IN SHARE MODE")
        cleaning = asyncio.create_task(handler.clean(call_of(handler, HERE, identity=NOT_OBSERVED)))
        await eventually(database.has_waiter)
        await application.execute("INSERT INTO invoices SELECT id FROM uploads WHERE id = 42; COMMIT")
        assert (await cleaning).verdict is Verdict.ACCEPTED
    assert await database.rows() == {42: 50}


@both
async def test_plus_and_hash_in_parameter_are_literal(database, value_of):
    dsn = await new_role(database, "a+b#c")
    assert await value_of(database, f"{dsn}&options=-c%20app.sum%3D1+2", "app.sum") == "1+2"


def test_form_encoded_options_are_accepted():
    query = urlencode({"options": "-c search_path=app -c app.sum=1+2 --work-mem=1MB"})
    assert Address(f"postgresql://h/d?{query}").settings == {"search_path": "app", "app.sum": "1+2", "work_mem": "1MB"}


def test_displayed_address_parses_the_same():
    address = Address("postgresql://u@h/d?sslrootcert=/a+b%20c/ca.pem&password=secret")
    assert Address(address.described).for_driver == address.for_driver == {"sslrootcert": "/a+b c/ca.pem"}


def test_url_parts_override_query_parameters():
    """As in every release. libpq follows the parameters, and that would now clean in another database."""
    address = Address("postgresql://u:p@h:5432/d?dbname=other&host=/run&user=other&password=other")
    assert not address.problem
    assert (address.user, address.password, address.database, address.hosts[0].name) == ("u", "p", "d", "h")


def test_a_parameter_may_repeat_or_complete_the_address():
    assert not Address("postgresql://u:p@h:5432/d?dbname=d&host=h&port=5432&user=u&password=p").problem
    assert not Address("postgresql://h?dbname=d&port=6432&user=u&password=p").problem

"""A handler calls a failure untouched only if nothing was removed, and nothing can be removed later."""

import asyncio
import errno
import os

import grpc
import pytest

from garbagetruck.cluster.handlers.file import removal
from garbagetruck.cluster.handlers.interface import NOT_OBSERVED, Verdict
from tests.integration.cleanup import stores
from tests.integration.cleanup.calls import call_of, clean, file_handler
from tests.integration.cleanup.databases import FENCED, HERE, attempt
from tests.integration.cleanup.grpc_service import GrpcService, grpc_handler
from tests.integration.cleanup.held_wire import HeldWire
from tests.integration.cleanup.http_service import Service, http_handler
from tests.integration.cleanup.vendor_stores import Amazon, error
from tests.support.waiting import eventually

PATH = {"path": "rows/42"}


def is_untouched(result):
    assert result.verdict is Verdict.FAILED, result
    return result.untouched


@pytest.mark.parametrize("checked", ["DEFERRED", "IMMEDIATE"])
async def test_a_foreign_key_rolls_everything_back(database, checked):
    await database.execute(f"ALTER TABLE parts ALTER CONSTRAINT parts_upload_fkey DEFERRABLE INITIALLY {checked}")
    await database.write(42, 50)
    await database.execute("INSERT INTO parts VALUES (42, 1)")
    async with database.handler(database.statement(FENCED)) as handler:
        assert is_untouched(await attempt(handler))


async def test_i1_a_commit_without_an_answer_may_still_delete(database):
    await database.write(42, 50)
    wire = HeldWire("127.0.0.1", database.server.port)
    async with wire.served(), database.handler(database.statement(FENCED), wire.port) as handler:
        wire.hold(b"COMMIT")
        cleaning = asyncio.create_task(attempt(handler))
        await asyncio.wait_for(wire.held.wait(), 20)
        wire.hang_up_on_clients()
        assert not is_untouched(await cleaning)
        wire.let_go()

        async def is_deleted():
            return not await database.rows()

        await eventually(is_deleted)


async def test_a_refused_connection_touches_nothing(database, closed_port):
    for opened, parameters in (
        (database.handler(database.statement(FENCED), closed_port), HERE),
        (http_handler(f"http://127.0.0.1:{closed_port}"), PATH),
        (grpc_handler(f"127.0.0.1:{closed_port}"), PATH),
        (grpc_handler(f"127.0.0.1:{closed_port}", health=False), PATH),
        (stores.Bucket(None, f"http://127.0.0.1:{closed_port}", "bucket").handler("version"), stores.HERE),
    ):
        async with opened as handler:
            assert is_untouched(await handler.clean(call_of(handler, parameters, identity=NOT_OBSERVED))), handler


async def test_i1_a_request_that_was_sent_may_have_deleted():
    async def hang_up(request):
        request.transport.close()
        await asyncio.Event().wait()

    async with Service().served() as service, http_handler(service.url) as handler:
        service.answer = hang_up
        assert not is_untouched(await handler.clean(call_of(handler, PATH)))


async def test_i1_a_call_that_was_sent_may_have_deleted():
    async with GrpcService().served() as service, grpc_handler(service.address) as handler:
        service.answer = lambda context: context.abort(
            grpc.StatusCode.UNAVAILABLE, "failed to connect to all addresses"
        )
        assert not is_untouched(await handler.clean(call_of(handler, PATH)))
        assert len(service.requests) == 1


@pytest.mark.parametrize(
    ("refused", "status", "code", "untouched"),
    [
        ("tmp/job/", 403, "AccessDenied", True),
        ("tmp/job/2", 403, "AccessDenied", False),
        ("tmp/job/", 500, "Error", False),
    ],
)
async def test_objects_are_untouched_if_all_deletes_refused(refused, status, code, untouched):
    amazon = Amazon("tmp/job/1", "tmp/job/2")
    amazon.intercept = lambda asked: error(status, code) if asked.method == "DELETE" and refused in asked.path else None
    async with amazon.served() as bucket, bucket.handler("none") as handler:
        assert is_untouched(await stores.attempt(handler, stores.BELOW)) is untouched


@pytest.mark.parametrize(
    ("module", "failing", "number", "untouched"),
    [
        (removal, "rename_no_replace", errno.EACCES, True),
        (removal, "rename_no_replace", errno.EIO, False),
        (os, "unlink", errno.EACCES, False),
    ],
)
async def test_a_file_is_untouched_until_it_may_be_renamed(tmp_path, monkeypatch, module, failing, number, untouched):
    def fail(*_, **__):
        raise OSError(number, os.strerror(number))

    (tmp_path / "a").touch()
    async with file_handler(tmp_path) as handler:
        with monkeypatch.context() as patch:
            patch.setattr(module, failing, fail)
            assert is_untouched(await clean(handler, "a")) is untouched
            assert is_untouched(await clean(handler, "a", token=101, attempt=2)) is untouched


async def test_a_file_that_changed_is_untouched(tmp_path):
    (tmp_path / "a").touch()
    async with file_handler(tmp_path) as handler:
        assert is_untouched(await handler.clean(call_of(handler, {"path": "a"})))

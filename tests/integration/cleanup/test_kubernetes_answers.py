"""The `kubernetes` handler behind a proxy that fails, and with bad credentials. tests/deploy has the real server."""

import asyncio
import base64
import json
from contextlib import asynccontextmanager
from functools import partial

import psutil
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server

from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.interface import NotYet, ObservationError, Verdict
from garbagetruck.cluster.handlers.kubernetes import make_kubernetes_handler_factory
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.certificates import serving, write_authority_without_key_usage, write_certificates
from tests.integration.ports import reserved_port
from tests.support.waiting import eventually

TOKEN = "hush-hush-hush"
POD = {"kind": "Pod", "name": "a"}
METADATA = {"uid": "u", "resourceVersion": "1", "creationTimestamp": "2026-01-01T00:00:00Z", "labels": {"a": "b"}}


def status(code, reason="", **details):
    body = {"kind": "Status", "reason": reason, "message": f"not with {TOKEN}", "details": details}
    return partial(web.json_response, body, status=code, headers={"Retry-After": "7"})


def page(code, **headers):
    return partial(web.Response, status=code, text=f"<p>{TOKEN}</p>", headers=headers)


def handler_of(folder, cluster, user):
    written = {
        "clusters": [{"name": "c", "cluster": cluster}],
        "users": [{"name": "u", "user": user}],
        "contexts": [{"name": "tests", "context": {"cluster": "c", "user": "u"}}],
    }
    (folder / "kubeconfig").write_text(json.dumps(written))
    options = {"cluster": "c", "verify_cluster": False, "kinds": ["pods"], "namespaces": ["n"], "label": "a=b"}
    return make_kubernetes_handler_factory(run_directly)(
        options | {"kubeconfig": f"{folder}/kubeconfig", "context": "tests"}, "k"
    )


@asynccontextmanager
async def served(folder, user=None, asked=None, **answers):
    """A started handler, whose server has one pod unless `answers` says otherwise for a method."""

    async def answer(request):
        if asked is not None:
            asked.append(request.method)
        if request.headers["Authorization"] != f"Bearer {TOKEN}":
            return status(401)()
        if request.path == "/api/v1":
            return web.json_response({"resources": [{"name": "pods", "namespaced": True}]})
        if request.method not in answers:
            return web.json_response({"metadata": METADATA})
        if answers[request.method] is None:
            request.transport.close()
            return web.Response()
        return answers[request.method]()

    application = web.Application()
    application.router.add_route("*", "/{path:.*}", answer)
    async with Server(application) as server:
        handler = handler_of(folder, {"server": str(server.make_url(""))}, user or {"token": TOKEN})
        await handler.start()
        try:
            yield handler
        finally:
            await handler.stop()


def plug_in(folder, script):
    (folder / "login").write_text(f"#!/bin/sh\ncd {folder}\n{script}\n")
    (folder / "login").chmod(0o700)
    return {"exec": {"apiVersion": "client.authentication.k8s.io/v1", "command": "./login"}}


@pytest.mark.parametrize("method", ["GET", "DELETE"])
@pytest.mark.parametrize(
    ("answer", "refused"),
    [
        (page(404), False),
        (page(200), False),
        (page(403), False),
        (page(307, Location="/api/v1"), False),
        (None, False),
        (status(404, "NotFound"), True),
        (status(404, "NotFound", name="n", kind="namespaces"), True),
        (status(401), True),
        (status(504, "Timeout"), False),
    ],
)
async def test_unexpected_response_is_not_gone(tmp_path, method, answer, refused):
    async with served(tmp_path, **{method: answer}) as handler:
        result = await handler.clean(call_of(handler, POD, identity="u"))
    assert (result.verdict, result.retryable, result.of_target) == (Verdict.FAILED, True, False)
    assert result.untouched is (refused or method == "GET")
    assert TOKEN not in result.error


@pytest.mark.parametrize("answer", [None, *(page(code, Location="/api/v1/a") for code in (301, 302, 307, 308, 503))])
async def test_i8_delete_is_sent_once(tmp_path, answer):
    asked = []
    async with served(tmp_path, asked=asked, DELETE=answer) as handler:
        await handler.clean(call_of(handler, POD, identity="u"))
    assert asked[asked.index("DELETE") :] == ["DELETE"]


async def test_status_429_postpones_cleanup(tmp_path):
    async with served(tmp_path, GET=status(429)) as handler:
        with pytest.raises(NotYet):
            await handler.observe(POD)
    async with served(tmp_path, DELETE=status(429)) as handler:
        result = await handler.clean(call_of(handler, POD, identity="u"))
    assert (result.verdict, result.put_off, result.untouched, result.again_in_s) == (Verdict.ACCEPTED, True, True, 7)


async def test_repeated_conflict_fails_only_its_target(tmp_path):
    async with served(tmp_path, DELETE=status(409, "Conflict")) as handler:
        result = await handler.clean(call_of(handler, POD, identity="u"))
    assert (result.verdict, result.retryable, result.of_target, result.untouched) == (Verdict.FAILED, True, True, True)


async def test_a_plug_in_runs_once_for_each_token(tmp_path):
    user = plug_in(tmp_path, 'echo "$KUBERNETES_EXEC_INFO" >> runs; cat token')
    async with served(tmp_path, user) as handler:
        (tmp_path / "token").write_text(json.dumps({"status": {"token": "expired"}}))
        with pytest.raises(ObservationError, match="401"):
            await handler.observe(POD)
        (tmp_path / "token").write_text(json.dumps({"status": {"token": TOKEN}}))
        assert await asyncio.gather(*(handler.observe(POD) for _ in range(5))) == ["u"] * 5
    assert [json.loads(each)["kind"] for each in (tmp_path / "runs").read_text().splitlines()] == ["ExecCredential"] * 2


async def test_cancelled_call_kills_credential_plug_in(tmp_path):
    async with served(tmp_path, plug_in(tmp_path, "echo $$ > new; mv new pid; exec sleep 60")) as handler:
        observing = asyncio.create_task(handler.observe(POD))
        await eventually((tmp_path / "pid").exists)
        observing.cancel()
        await asyncio.wait([observing])
    assert not psutil.pid_exists(int((tmp_path / "pid").read_text()))


@pytest.mark.parametrize(
    ("user", "said"),
    [
        (f"echo {TOKEN}; echo {TOKEN} >&2; exit 3", "exited with status 3"),
        ({"token": f"{TOKEN}\nsecond line"}, "token"),
        ({"tokenFile": "missing"}, "token"),
    ],
)
async def test_a_bad_credential_is_named_but_not_shown(tmp_path, user, said):
    async with served(tmp_path, plug_in(tmp_path, user) if isinstance(user, str) else user) as handler:
        with pytest.raises(ObservationError, match=said) as caught:
            await handler.probe()
    assert TOKEN not in str(caught.value)


@pytest.mark.parametrize(
    ("cluster", "user", "said"),
    [
        ({"server": ""}, {}, "has no TLS"),
        ({"insecure-skip-tls-verify": True}, {}, "insecure-skip-tls-verify"),
        ({}, {"as": "limited"}, "`as`"),
        ({}, {"token": [TOKEN]}, "not a complete kubeconfig"),
        ({"certificate-authority": "missing"}, {}, "No such file"),
        ({}, {"token": TOKEN}, "cannot connect"),
    ],
)
def test_check_reports_kubeconfig_problem(tmp_path, closed_port, cluster, user, said):
    (problem,) = handler_of(tmp_path, {"server": f"https://127.0.0.1:{closed_port}"} | cluster, user).check()
    assert said in problem
    assert TOKEN not in problem


def test_a_broken_kubeconfig_is_not_quoted(tmp_path):
    handler = handler_of(tmp_path, {}, {})
    (tmp_path / "kubeconfig").write_text(f"token: {TOKEN}: [")
    assert handler.check() == [f"{tmp_path}/kubeconfig is not a complete kubeconfig; see whether kubectl can use it"]


async def test_token_file_may_have_a_mark_and_crlf(tmp_path):
    (tmp_path / "token").write_text(f"{TOKEN}\r\n", encoding="utf-8-sig")
    async with served(tmp_path, {"tokenFile": "token"}) as handler:
        assert await handler.observe(POD)


async def test_deeply_nested_kubeconfig_is_refused(tmp_path):
    handler = handler_of(tmp_path, {}, {})
    (tmp_path / "kubeconfig").write_text("[" * 900)
    with pytest.raises(Exception, match=r"kubeconfig .*32 levels"):
        await handler.start()


async def test_endless_authority_in_a_kubeconfig_is_refused(tmp_path):
    handler = handler_of(tmp_path, {"server": "https://127.0.0.1", "certificate-authority": "/dev/zero"}, {})
    with pytest.raises(Exception, match="/dev/zero is larger than"):
        await handler.start()


@pytest.mark.parametrize("wanted", [True, False])
async def test_plug_in_is_told_of_the_cluster_if_it_asks(tmp_path, wanted):
    authority = write_certificates(tmp_path / "tls") / "ca.pem"
    user = plug_in(tmp_path, 'printf %s "$KUBERNETES_EXEC_INFO" > told')
    user["exec"]["provideClusterInfo"] = wanted
    server = f"https://127.0.0.1:{reserved_port()}"
    extension = {"name": "client.authentication.k8s.io/exec", "extension": {"audience": "a"}}
    cluster = {"server": server, "certificate-authority": "tls/ca.pem", "extensions": [extension]}
    handler = handler_of(tmp_path, cluster, user)
    assert "gave no token" in (await handler.find_all_problems())[0]
    data = base64.b64encode(authority.read_bytes()).decode()
    told = {"server": server, "certificate-authority-data": data, "config": {"audience": "a"}}
    assert json.loads((tmp_path / "told").read_text())["spec"].get("cluster") == (told if wanted else None)


async def test_authority_need_not_be_strict(tmp_path):
    write_authority_without_key_usage(tmp_path, "api")
    server = Server(web.Application())
    await server.start_server(ssl=serving(tmp_path, "api"))
    try:
        cluster = {"server": str(server.make_url("")), "certificate-authority": "ca.pem"}
        (problem,) = await handler_of(tmp_path, cluster, {"token": TOKEN}).find_all_problems()
    finally:
        await server.close()
    assert "answered 404" in problem

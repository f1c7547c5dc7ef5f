"""Neither client believes a cluster below the lowest feature level, which may have ignored a part of the request."""

import asyncio
import json
import os
from types import SimpleNamespace

import grpc
import pytest

from garbagetruck.client.connection.connection import FEATURE_LEVEL_MIN
from garbagetruck.client.errors import FeatureNotBuilt, OutcomeUnknown, Unavailable
from garbagetruck.v1 import cluster_pb2, lease_pb2, resource_pb2
from tests import programs
from tests.architecture.checkout import ROOT
from tests.unit.client.fake_cluster import lease, nodes, truck_of, unavailable

REMEDY = "upgrade every node to version 0.8 or later, or if the cluster is new, start each of its nodes once"
NODE_PROGRAM = """
const [client, address] = process.argv.slice(1);
const outcome = (call) => call.then(() => "done", ({ kind, message }) => `${kind}: ${message}`);
(async () => {
  const truck = await require(client).connect(address, { timeoutMs: 30_000 });
  const acquire = (more) => outcome(truck.acquire("a", { ttlMs: 60_000, ...more }));
  const outcomes = [await acquire(), await acquire({ timeoutMs: 1000 })];
  outcomes.push(await outcome(truck.hold("a", { reason: "why" })));
  await truck.close();
  console.log(JSON.stringify(outcomes));
})();
"""
NODE_REASONS = """
const [client, endpoints] = process.argv.slice(1);
async function call() {
  const truck = await require(client).connect(endpoints, { timeoutMs: 10_000 });
  await truck.acquire("a", { ttlMs: 60_000 }).catch((error) => console.log(error.reason));
  await truck.close();
}
Array.from({ length: 12 }, call); // each client begins at a random endpoint
"""


def header(level):
    return {"cluster_id": "c", "feature_level": level}


def granted(level):
    return lease_pb2.AcquireResponse(header=header(level), lease=lease())


async def unknown_call(request, context):
    await context.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")


@pytest.mark.parametrize("level", [0, FEATURE_LEVEL_MIN - 1])
async def test_i17_answer_below_lowest_level_is_not_believed(node, clock, level):
    node.answer("Acquire", granted(level))
    node.answer("GetResource", resource_pb2.GetResourceResponse(header=header(level)))
    async with truck_of([node], clock, timeout=0.2) as truck:
        with pytest.raises(OutcomeUnknown, match=REMEDY):
            await truck.acquire("a", ttl=60)
        with pytest.raises(Unavailable, match=REMEDY):
            await truck.resources.get("a")


async def test_i6_call_succeeds_once_the_level_has_risen(node, clock):
    node.answer("Acquire", granted(1), granted(FEATURE_LEVEL_MIN))
    async with truck_of([node], clock, timeout=60) as truck:
        await truck.acquire("a", ttl=60)
    first, second = node.requests("Acquire")
    assert first == second


async def test_reason_of_a_node_is_not_hidden_by_a_dead_one(node, clock, closed_port):
    node.answer("Acquire", unavailable("STARTING"))
    dead = SimpleNamespace(address=f"127.0.0.1:{closed_port}")
    async with truck_of([node, dead], clock, timeout=0.5) as truck:
        for _ in range(4):
            with pytest.raises(Unavailable) as raised:
                await truck.acquire("a", ttl=60)
            assert raised.value.reason == "STARTING"


@pytest.mark.long
async def test_node_js_client_tells_that_reason_too(node, closed_port):
    node.answer("Acquire", unavailable("STARTING"))
    command = [programs.program("node"), "-e", NODE_REASONS, ROOT / "client/node"]
    environ = os.environ | {"NODE_PATH": str(programs.node_modules("node"))}
    endpoints = f"{node.address},127.0.0.1:{closed_port}"
    child = await asyncio.create_subprocess_exec(*command, endpoints, env=environ, stdout=asyncio.subprocess.PIPE)
    assert (await child.communicate())[0].split() == [b"STARTING"] * 12


async def test_member_that_holds_the_level_down_can_be_removed(node, clock):
    node.answer("GetStatus", cluster_pb2.GetStatusResponse(header=header(1), status={"feature_level": 1}))
    node.answer("RemoveMember", cluster_pb2.RemoveMemberResponse(header=header(1), member={"id": "n3"}))
    async with truck_of([node], clock) as truck:
        assert (await truck.status()).feature_level == 1
        assert (await truck.remove_member("n3")).id == "n3"


async def test_unknown_call_says_what_to_do(node, clock):
    node.answer("Erase", unknown_call)
    async with truck_of([node], clock) as truck:
        with pytest.raises(FeatureNotBuilt, match="upgrade it to this client's version"):
            await truck.erase("a", reason="why")


@pytest.mark.long
async def test_i17_node_js_client_does_the_same():
    command = [programs.program("node"), "-e", NODE_PROGRAM, ROOT / "client/node"]
    environ = os.environ | {"NODE_PATH": str(programs.node_modules("node"))}
    async with nodes(1) as (node,):
        node.answer("Acquire", granted(0), granted(FEATURE_LEVEL_MIN), granted(FEATURE_LEVEL_MIN - 1))
        node.answer("Hold", unknown_call)
        child = await asyncio.create_subprocess_exec(
            *command, node.address, env=environ, stdout=asyncio.subprocess.PIPE
        )
        risen, low, unknown = json.loads((await child.communicate())[0])
    first, second, third, *_ = (each.request_id for each in node.requests("Acquire"))
    assert (risen, first) == ("done", second)
    assert third != first
    assert low.startswith("outcome-unknown: ")
    assert REMEDY in low
    assert "upgrade it to this client's version" in unknown

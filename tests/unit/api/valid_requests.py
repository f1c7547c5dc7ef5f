"""The API's methods, and a valid request for each method that requires fields."""

from collections.abc import Iterator
from typing import Any

from google.protobuf.descriptor import MethodDescriptor

from garbagetruck.v1 import (
    access_pb2,
    cleanup_pb2,
    cleanup_spec_pb2,
    cluster_pb2,
    erasure_pb2,
    event_pb2,
    lease_pb2,
    namespace_pb2,
    resource_pb2,
    session_pb2,
    temporary_pb2,
    worker_pb2,
)

MODULES = (
    lease_pb2,
    session_pb2,
    temporary_pb2,
    resource_pb2,
    cleanup_pb2,
    erasure_pb2,
    cluster_pb2,
    namespace_pb2,
    event_pb2,
    access_pb2,
    worker_pb2,
)
FILE = cleanup_spec_pb2.CleanupSpec(handler="file", parameters={"path": "a"})
ACQUIRE: dict[str, Any] = {"resource": "r", "holder": "h", "ttl_ms": 1_000, "cleanup": FILE, "labels": {"k": "v"}}
WORKER_ID = "0123456789abcdef"
GOOD: dict[str, dict[str, Any]] = {
    "LeaseService.Acquire": ACQUIRE,
    "LeaseService.BatchAcquire": {"items": [lease_pb2.AcquireItem(**ACQUIRE)]},
    "LeaseService.CheckAcquires": {"items": [lease_pb2.AcquireItem(**ACQUIRE)]},
    "LeaseService.Renew": {"lease_id": "x"},
    "LeaseService.BatchRenew": {"lease_ids": ["x"]},
    "LeaseService.Release": {"lease_id": "x"},
    "LeaseService.BatchRelease": {"lease_ids": ["x"]},
    "LeaseService.GetLease": {"lease_id": "x"},
    "LeaseService.KeepAlive": {"lease_ids": ["x"]},
    "SessionService.OpenSession": {"holder": "h", "ttl_ms": 1_000},
    "SessionService.RenewSession": {"session_id": "x"},
    "SessionService.KeepSessionAlive": {"session_ids": ["x"]},
    "SessionService.AttachSession": {"session_id": "x"},
    "SessionService.CloseSession": {"session_id": "x"},
    "SessionService.CloseSilentSession": {"session_id": "x"},
    "SessionService.GetSession": {"session_id": "x"},
    "TemporaryService.FindOwner": {"place": temporary_pb2.Place(path="/a")},
    "TemporaryService.Keep": {"place": temporary_pb2.Place(path="/a")},
    "TemporaryService.HandOver": {"place": temporary_pb2.Place(path="/a"), "secret": bytes(16), "ttl_ms": 1_000},
    "TemporaryService.NoteCopy": {"lease_id": "x"},
    "TemporaryService.EndTicket": {"ticket": "gtt_x"},
    "ResourceService.GetResource": {"resource": "r"},
    "ResourceService.Hold": {"resource": "r", "reason": "why"},
    "ResourceService.Unhold": {"resource": "r", "hold_id": "x"},
    "ResourceService.Forget": {"resource": "r", "reason": "why"},
    "ResourceService.Explain": {"resource": "r"},
    "ResourceService.InspectTargets": {"items": [FILE]},
    "CleanupService.GetCleanup": {"resource": "r"},
    "CleanupService.AcceptStores": {"handlers": ["app"], "take_over": [cleanup_pb2.Takeover(target="t", rival="r")]},
    "CleanupService.Approve": {"handler": "app", "approvals": [cleanup_pb2.Approval(name="photos")]},
    "CleanupService.Retry": {"resource": "r"},
    "CleanupService.Discard": {"resource": "r"},
    "CleanupService.Settle": {"resource": "r", "verdict": cleanup_pb2.VERDICT_DONE, "reason": "why", "actor": "me"},
    "CleanupService.BatchSettle": {
        "items": [cleanup_pb2.SettleItem(resource="r")],
        "verdict": cleanup_pb2.VERDICT_DONE,
        "reason": "why",
        "actor": "me",
    },
    "ErasureService.Erase": {"thing": erasure_pb2.Thing(text="r"), "reason": "why", "actor": "me"},
    "ErasureService.GetErasure": {"resource": "r", "id": 1},
    "ErasureService.ListPrefix": {"prefix": erasure_pb2.Thing(text="r/")},
    "ErasureService.CancelErasure": {"thing": erasure_pb2.Thing(text="r"), "actor": "me"},
    "WorkerService.Poll": {"worker_id": WORKER_ID, "handler": "carts", "name": "w", "concurrency": 1},
    "WorkerService.Begin": {"worker_id": WORKER_ID, "task_ids": ["x"]},
    "WorkerService.Answer": {"worker_id": WORKER_ID, "answers": [worker_pb2.TaskAnswer(task_id="x")]},
    "ClusterService.AddMember": {
        "member": cluster_pb2.Member(id="n4", api="[::1]:1", http="[::1]:2", raft="127.0.0.1:3", peer="host:4")
    },
    "ClusterService.RemoveMember": {"member_id": "n3"},
    "ClusterService.TransferLeadership": {"member_id": "n2"},
    "ClusterService.VerifySnapshot": {"snapshot_id": "s1"},
}
"""What a request needs beside the field at hand, so that nothing else is wrong with it."""


def methods() -> Iterator[MethodDescriptor]:
    for module in MODULES:
        for service in module.DESCRIPTOR.services_by_name.values():
            yield from service.methods

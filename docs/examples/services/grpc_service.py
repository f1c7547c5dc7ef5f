"""An example service that deletes rows when the `grpc` handler asks.

It serves `garbagetruck.v1.CleanupHandler` and gRPC's health check. Only a call with a higher token than the row's
deletes the row. It needs nothing from GarbageTruck except `cleanup_handler.proto`, so any language can do the same.

    python grpc_service.py rows.db --port 8081
    python grpc_service.py rows.db --port 8443 --certificate service.pem --key service.key --authority nodes.pem
"""

import argparse
import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any, override

import grpc
import grpc.aio
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1.health import aio as health

from garbagetruck.v1 import cleanup_handler_pb2 as wire
from garbagetruck.v1 import cleanup_handler_pb2_grpc as wire_grpc

SERVICE = "garbagetruck.v1.CleanupHandler"
MESSAGE_BYTES_MAX = 65_536
STOP_S_MAX = 5.0


class RowCleanups(wire_grpc.CleanupHandlerServicer):
    """Deletes rows from one database, and creates the database if it is missing."""

    def __init__(self, database: str) -> None:
        self._database = database
        with closing(sqlite3.connect(database)) as connection, connection:
            connection.execute(
                "CREATE TABLE IF NOT EXISTS rows (path TEXT PRIMARY KEY, fencing_token INTEGER NOT NULL)"
            )

    @override
    async def CleanUp(
        self,
        request: wire.CleanUpRequest,
        context: grpc.aio.ServicerContext[Any, Any],
    ) -> wire.CleanUpResponse:
        return await asyncio.to_thread(self._delete, request.path, request.fencing_token)

    def _delete(self, path: str, token: int) -> wire.CleanUpResponse:
        with closing(sqlite3.connect(self._database)) as connection, connection:
            # One statement compares and deletes, so no write can come in between.
            if connection.execute("DELETE FROM rows WHERE path = ? AND fencing_token < ?", (path, token)).rowcount:
                return wire.CleanUpResponse(outcome=wire.CLEAN_UP_OUTCOME_DONE)
            row = connection.execute("SELECT fencing_token FROM rows WHERE path = ?", (path,)).fetchone()
        if row is None:
            return wire.CleanUpResponse(outcome=wire.CLEAN_UP_OUTCOME_ALREADY_GONE)
        reason = f"the row's token {row[0]} is not below {token}"
        return wire.CleanUpResponse(outcome=wire.CLEAN_UP_OUTCOME_RETRY_LATER, reason=reason)


async def start(
    database: str, address: str, credentials: grpc.ServerCredentials | None = None
) -> tuple[grpc.aio.Server, int]:
    """Start the server, and return it with its port."""
    server = grpc.aio.server(options=[("grpc.max_receive_message_length", MESSAGE_BYTES_MAX)])
    wire_grpc.add_CleanupHandlerServicer_to_server(RowCleanups(database), server)
    health_service = health.HealthServicer()
    await health_service.set(SERVICE, health_pb2.HealthCheckResponse.SERVING)
    health_pb2_grpc.add_HealthServicer_to_server(health_service, server)
    port = server.add_secure_port(address, credentials) if credentials else server.add_insecure_port(address)
    await server.start()
    return server, port


def mutual_tls(certificate: Path, key: Path, authority: Path) -> grpc.ServerCredentials:
    """Accept only callers with a certificate from `authority`, which should be the cluster's nodes."""
    pair = (key.read_bytes(), certificate.read_bytes())
    return grpc.ssl_server_credentials([pair], authority.read_bytes(), require_client_auth=True)


async def main() -> None:
    parser = argparse.ArgumentParser(description="Delete rows when a cluster asks for it over gRPC.")
    parser.add_argument("database")
    parser.add_argument("--port", type=int, default=8081)
    for name in ("--certificate", "--key", "--authority"):
        parser.add_argument(name, type=Path)
    arguments = parser.parse_args()
    credentials = (
        mutual_tls(arguments.certificate, arguments.key, arguments.authority) if arguments.certificate else None
    )
    server, port = await start(arguments.database, f"127.0.0.1:{arguments.port}", credentials)
    print(f"listening on 127.0.0.1:{port}")
    try:
        await server.wait_for_termination()
    finally:
        await server.stop(STOP_S_MAX)


if __name__ == "__main__":
    asyncio.run(main())

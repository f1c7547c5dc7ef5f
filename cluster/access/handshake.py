"""Tries a certificate in a real handshake, between a gRPC server and a gRPC client on loopback.

gRPC has its own TLS library, which accepts fewer keys than Python's. A node does not see failed handshakes, so with
such a certificate every holder would look dead (I12).
"""

from concurrent.futures import ThreadPoolExecutor

import grpc

HANDSHAKE_S_MAX = 10.0
CLIENT_REFUSED = "CERTIFICATE_VERIFY_FAILED"
"""Part of the reason when the server could use the certificate, and the client did not accept it."""


def why_handshake_fails(chain: bytes, key: bytes, client_authority: bytes | None, host: str, trusted: bytes) -> str:
    """Empty if a client with the authorities `trusted` reaches `host`. Blocks for about 10 ms."""
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, options=[("grpc.so_reuseport", 0)])
        try:
            port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(key, chain)], client_authority))
        except RuntimeError:
            return "gRPC cannot open a port with it"
        server.start()
        options = [("grpc.ssl_target_name_override", host), ("grpc.enable_http_proxy", 0)]
        try:
            credentials = grpc.ssl_channel_credentials(trusted)
            with grpc.secure_channel(f"ipv4:127.0.0.1:{port}", credentials, options) as channel:
                ask: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/garbagetruck/Handshake")
                ask(b"", timeout=HANDSHAKE_S_MAX)
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.UNIMPLEMENTED:  # the server has no methods
                return (error.details() or error.code().name).rpartition(f":{port}: ")[2]
        finally:
            server.stop(None).wait()
    return ""

"""Tests a certificate with a real TLS handshake between a gRPC server and a gRPC client on loopback.

The test uses gRPC because gRPC has its own TLS library, which accepts fewer key types than Python's. An unsupported
certificate would be dangerous: a node does not see failed handshakes, so every holder would appear to be dead (I12).
"""

from concurrent.futures import ThreadPoolExecutor

import grpc

HANDSHAKE_S_MAX = 10.0
CLIENT_REFUSED = "CERTIFICATE_VERIFY_FAILED"
"""The text in gRPC's error when the server could use the certificate, but the client rejected it."""


def find_handshake_error(chain: bytes, key: bytes, client_authority: bytes | None, host: str, trusted: bytes) -> str:
    """Run a test handshake, and return the error message, or "" if it succeeds. This blocks for about 10 ms.

    The client trusts the CAs in `trusted`, and expects the server name `host`.
    """
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, options=[("grpc.so_reuseport", 0)])
        try:
            port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(key, chain)], client_authority))
        except RuntimeError:
            return "gRPC cannot open a port with this certificate"
        server.start()
        options = [("grpc.ssl_target_name_override", host), ("grpc.enable_http_proxy", 0)]
        try:
            credentials = grpc.ssl_channel_credentials(trusted)
            with grpc.secure_channel(f"ipv4:127.0.0.1:{port}", credentials, options) as channel:
                rpc: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/garbagetruck/Handshake")
                rpc(b"", timeout=HANDSHAKE_S_MAX)
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.UNIMPLEMENTED:  # UNIMPLEMENTED means that the handshake worked.
                return (error.details() or error.code().name).rpartition(f":{port}: ")[2]
        finally:
            server.stop(None).wait()
    return ""

"""The grants, tokens and certificates of a cluster that enforces access control. All nodes read the same files."""

import datetime as dt
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import grpc.aio
import tomlkit

from garbagetruck.base.addresses import join_address, split_address
from garbagetruck.base.units import DAY_S
from garbagetruck.chaos.processes.settings import Settings
from garbagetruck.cluster.access import issuing
from garbagetruck.cluster.access.grants import new_token, token_proof
from garbagetruck.cluster.local.ports import TLS_PORT_OFFSETS

SERVICE = "service"
"""The test service's name. It names both its client certificate and its grant, which some scenarios break."""
API = "api"
"""The name of the nodes' server certificate."""


class Access:
    """Creates and replaces the grants file and the certificates of a chaos cluster.

    The run's own calls use `admin_token`. The test service authenticates with `service_token` or its certificate.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.grants = folder / "grants.toml"
        self.admin_token = new_token()
        self.service_token = new_token()

    def create_certificates_and_grants(self) -> None:
        """Create the CA, both certificates and the grants file."""
        self._authority = issuing.ensure_authority(self.folder, issuing.API_AUTHORITY, "chaos", dt.datetime.now(dt.UTC))
        for name in (API, SERVICE):
            self.issue_certificate(name, DAY_S)
        self.write_grants()

    def settings(self, api: str) -> Settings:
        """Return the access and TLS settings for the node whose plaintext API address is `api`."""
        files = self.files(API)
        files["client_authority"] = files.pop("authority")
        return {
            "access": {"mode": "enforce", "grants": str(self.grants)},
            "api_tls": {"certificates_listen": tls_address(api), **files},
        }

    def files(self, name: str) -> dict[str, str]:
        """Return the paths of the CA certificate, and of the certificate and key with this name."""
        names = {"authority": f"{issuing.API_AUTHORITY}.pem", "certificate": f"{name}.pem", "key": f"{name}.key"}
        return {kind: str(self.folder / file) for kind, file in names.items()}

    def issue_certificate(self, name: str, valid_s: float) -> dt.datetime:
        """Issue a certificate that expires in `valid_s`, and return its expiry time.

        The key file and the certificate file are replaced one after the other, not atomically.
        """
        since = dt.datetime.now(dt.UTC) - dt.timedelta(seconds=DAY_S - valid_s)
        if name == API:
            signed = issuing.make_api(self._authority, ["localhost"], now=since, days=1)
        else:
            signed = issuing.make_client_certificate(self._authority, name, now=since, days=1)
        issuing.write(self.folder, "new", signed)
        for suffix in ("key", "pem"):
            (self.folder / f"new.{suffix}").replace(self.folder / f"{name}.{suffix}")
        return signed.certificate.not_valid_after_utc

    def write_grants(self, **mistakes: str | Sequence[str]) -> None:
        """Replace the grants file. Each keyword argument overrides one setting of the test service's grant."""
        everything = {"namespaces": ["*"], "cleanups": ["*"]}
        proofs = [token_proof(self.service_token), issuing.client_certificate_uri(SERVICE)]
        grants = {
            "chaos": {"role": "admin", "proofs": [token_proof(self.admin_token)], "holders": ["*"], **everything},
            SERVICE: {"role": "client", "proofs": proofs, **everything, **mistakes},
        }
        unfinished = self.folder / "new.toml"
        unfinished.write_text(tomlkit.dumps(grants), encoding="utf-8")
        unfinished.replace(self.grants)


def tls_address(api: str) -> str:
    """Return the address at which a node accepts client certificates, given its plaintext API address."""
    host, port = split_address(api)
    return join_address(host, port + TLS_PORT_OFFSETS["api_certificates"])


def wrap_channel_with_token(channel: grpc.aio.Channel, token: str) -> grpc.aio.Channel:
    """Wrap a channel so that every call carries the token. The wrapper supports only the creation of stubs."""

    def create_method_with_token(kind: str, *arguments: Any, **options: Any) -> Any:
        return partial(getattr(channel, kind)(*arguments, **options), metadata=(("authorization", f"Bearer {token}"),))

    kinds = ("unary_unary", "unary_stream", "stream_stream")
    return cast(
        "grpc.aio.Channel", SimpleNamespace(**{kind: partial(create_method_with_token, kind) for kind in kinds})
    )

"""The grants, tokens and certificates of a cluster that enforces access. All its nodes read the same files."""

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

SERVICE, API = "service", "api"
"""The names of the two certificates. `SERVICE` is also the grant that scenarios disturb."""


class Access:
    """The run itself calls with `admin_token`. `SERVICE` has `service_token` and a certificate."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.grants = folder / "grants.toml"
        self.admin_token = new_token()
        self.service_token = new_token()

    def prepare(self) -> None:
        self._authority = issuing.ensure_authority(self.folder, issuing.API_AUTHORITY, "chaos", dt.datetime.now(dt.UTC))
        for name in (API, SERVICE):
            self.issue(name, DAY_S)
        self.write_grants()

    def settings(self, api: str) -> Settings:
        """Return the settings of the node with this plaintext address."""
        files = self.files(API)
        files["client_authority"] = files.pop("authority")
        return {
            "access": {"mode": "enforce", "grants": str(self.grants)},
            "api_tls": {"certificates_listen": tls_address(api), **files},
        }

    def files(self, name: str) -> dict[str, str]:
        names = {"authority": f"{issuing.API_AUTHORITY}.pem", "certificate": f"{name}.pem", "key": f"{name}.key"}
        return {kind: str(self.folder / file) for kind, file in names.items()}

    def issue(self, name: str, valid_s: float) -> dt.datetime:
        """Replace a certificate and its key, one after the other. Return when it expires."""
        since = dt.datetime.now(dt.UTC) - dt.timedelta(seconds=DAY_S - valid_s)
        if name == API:
            signed = issuing.make_api(self._authority, ["localhost"], now=since, days=1)
        else:
            signed = issuing.make_client(self._authority, name, now=since, days=1)
        issuing.write(self.folder, "new", signed)
        for suffix in ("key", "pem"):
            (self.folder / f"new.{suffix}").replace(self.folder / f"{name}.{suffix}")
        return signed.certificate.not_valid_after_utc

    def write_grants(self, **mistakes: str | Sequence[str]) -> None:
        """Replace the grants file. `mistakes` override keys of the service's grant."""
        everything = {"namespaces": ["*"], "cleanups": ["*"]}
        proofs = [token_proof(self.service_token), issuing.client_proof(SERVICE)]
        grants = {
            "chaos": {"role": "admin", "proofs": [token_proof(self.admin_token)], "holders": ["*"], **everything},
            SERVICE: {"role": "client", "proofs": proofs, **everything, **mistakes},
        }
        unfinished = self.folder / "new.toml"
        unfinished.write_text(tomlkit.dumps(grants), encoding="utf-8")
        unfinished.replace(self.grants)


def tls_address(api: str) -> str:
    """The address for client certificates of the node whose plaintext API is at `api`."""
    host, port = split_address(api)
    return join_address(host, port + TLS_PORT_OFFSETS["api_certificates"])


def with_token(channel: grpc.aio.Channel, token: str) -> grpc.aio.Channel:
    """Return enough of a channel to make stubs, whose calls all carry the token."""

    def method(kind: str, *arguments: Any, **options: Any) -> Any:
        return partial(getattr(channel, kind)(*arguments, **options), metadata=(("authorization", f"Bearer {token}"),))

    kinds = ("unary_unary", "unary_stream", "stream_stream")
    return cast("grpc.aio.Channel", SimpleNamespace(**{kind: partial(method, kind) for kind in kinds}))

"""Sends authenticated requests to a Kubernetes API server. Only this module imports lightkube and its HTTP client.

lightkube is used only to parse the kubeconfig. Its `delete` does not support preconditions, so requests are sent
directly with the HTTP client.

Invariants:

- No environment variable, default file, proxy or redirect decides where a request is sent. TLS always verifies the
  server.
- An unsupported kubeconfig setting is rejected instead of ignored, because it might be meant to restrict the account.
- No error contains a credential. Library error messages and a plug-in's output might contain one, so they are dropped,
  except for the reason why connecting failed.

This module does not deal with the meaning of the requests that it sends.
"""

import asyncio
import base64
import json
import os
import signal
import ssl
import time
from collections.abc import AsyncGenerator, Callable, Generator, Mapping
from contextlib import ExitStack, suppress
from email.utils import parsedate_to_datetime
from functools import partial
from pathlib import Path
from subprocess import DEVNULL, PIPE
from tempfile import NamedTemporaryFile
from typing import Any, override

import httpx2
import yaml
from lightkube import ConfigError, KubeConfig, SingleConfig
from msgspec import MsgspecError

from garbagetruck.base import pods
from garbagetruck.base.files import path_exists
from garbagetruck.base.reading import (
    PEM_BYTES_MAX,
    FileError,
    check_pem_file,
    convert_recursion_error,
    convert_to_file_error,
    read_first_line,
    read_pem,
    read_text,
)
from garbagetruck.base.tls import accept_common_authorities
from garbagetruck.cluster.handlers.kubernetes.answers import ApiError, ApiResponse
from garbagetruck.cluster.handlers.kubernetes.options import KubernetesOptions, is_safe_server, normalize_server_url
from garbagetruck.cluster.handlers.services import find_words_to_redact, retry_after_s

CONNECT_TIMEOUT_S = 5.0
ANSWER_TIMEOUT_S = 20.0
ANSWER_BYTES_MAX = 8 << 20

_UNSUPPORTED = {
    "cluster": ("insecure-skip-tls-verify", "proxy-url", "tls-server-name"),
    "user": ("as", "as-uid", "as-groups", "as-user-extra", "auth-provider", "username"),
}


class ApiConnection:
    """An HTTP client for one Kubernetes API server. It must be used on a single event loop."""

    def __init__(self, options: KubernetesOptions) -> None:
        self._options = options
        self._client: httpx2.AsyncClient | None = None

    def open(self) -> None:
        """Read the kubeconfig or service account files, and create the HTTP client without connecting.

        This blocks. Raise `ApiError` if the files are unusable.
        """
        options = self._options
        source = options.kubeconfig or options.service_account
        try:
            for_plug_in: dict[str, object] = {}
            if options.kubeconfig:
                config, for_plug_in = _load_kubeconfig(options)
            else:
                config = _load_service_account(options)
            self._client = httpx2.AsyncClient(
                base_url=config.cluster.server,
                verify=_create_tls_context(config),
                auth=_create_auth(config, for_plug_in),
                follow_redirects=False,
                timeout=httpx2.Timeout(ANSWER_TIMEOUT_S, connect=CONNECT_TIMEOUT_S),
                trust_env=False,
            )
        except FileError as error:
            raise ApiError(str(error)) from None
        except OSError as error:
            message = f"{source}, or a file that belongs to it, cannot be used: {error.strerror}; correct it"
            raise ApiError(message) from None
        except yaml.YAMLError, MsgspecError, ConfigError, ValueError, LookupError, TypeError, AttributeError:
            raise ApiError(f"{source} is not a complete kubeconfig; see whether kubectl can use it") from None

    @property
    def server(self) -> str:
        """The normalized address of the API server."""
        assert self._client is not None, "the connection must be open"
        return normalize_server_url(str(self._client.base_url))

    async def close(self) -> None:
        client = self._client
        self._client = None
        if client is not None:
            await client.aclose()

    async def request(
        self, method: str, path: str, accept: str, body: Mapping[str, object] | None = None
    ) -> ApiResponse:
        """Send a request and return the response. Raise `ApiError` if no response is received.

        The request is retried only after a 401, once, with a refreshed token.
        """
        assert self._client is not None, "the connection must be open"
        server = self._client.base_url
        content = bytearray()
        try:
            async with self._client.stream(method, path, json=body, headers={"Accept": accept}) as response:
                async for chunk in response.aiter_bytes():
                    content += chunk
                    if len(content) > ANSWER_BYTES_MAX:
                        raise ApiError(f"{server} sent more than {ANSWER_BYTES_MAX} bytes", untouched=False)
        except (httpx2.ConnectError, httpx2.ConnectTimeout, httpx2.PoolTimeout) as error:
            raise ApiError(f"cannot connect to {server}: {str(error) or 'the connection timed out'}") from None
        except httpx2.LocalProtocolError:
            raise ApiError("the token cannot be sent; use one line of printable characters", untouched=False) from None
        except httpx2.HTTPError as error:
            raise ApiError(f"{server} did not answer: {type(error).__name__}", untouched=False) from None
        except FileError as error:
            raise ApiError(f"the token's file {error}") from None
        except ConfigError, OSError, UnicodeError:
            raise ApiError(
                "the token's file cannot be read; check that the file exists, and that the node may read it"
            ) from None
        date_s = None
        with suppress(ValueError):
            date_s = parsedate_to_datetime(response.headers.get("Date", "")).timestamp()
        secrets = find_words_to_redact([response.request.headers.get("Authorization", "")])
        return ApiResponse(
            response.status_code, bytes(content), date_s, retry_after_s(response.headers, time.time()), secrets
        )


def _load_service_account(options: KubernetesOptions) -> SingleConfig:
    """Build a client configuration from the `server` option and the service account's `token` and `ca.crt` files."""
    folder = Path(options.service_account)
    if pods.is_in_pod() and not path_exists(folder):
        remedy = "set the pod's `automountServiceAccountToken: true`, which is the chart's `serviceAccount.mountToken`"
        raise ApiError(f"the service account's folder {folder} does not exist; {remedy}")
    parts = {
        "cluster": {"server": options.server, "certificate-authority": str(folder / "ca.crt")},
        "user": {"tokenFile": str(folder / "token")},
        "context": {"cluster": "own", "user": "own"},
    }
    document = {f"{part}s": [{"name": "own", part: each}] for part, each in parts.items()}
    config = KubeConfig.from_dict(document).get("own")
    assert config is not None, "the kubeconfig must contain this context"
    return config


def _load_kubeconfig(options: KubernetesOptions) -> tuple[SingleConfig, dict[str, object]]:
    """Load and validate the configured context of the kubeconfig.

    Return the context, and the extra `spec` fields for its `exec` plug-in if that sets `provideClusterInfo`.
    """
    path = options.kubeconfig
    written = _read_yaml(path)
    whole = KubeConfig.from_dict(written, fname=path)
    if options.context not in whole.contexts:
        raise ApiError(f"{path} has no context {options.context!r}; name one of {', '.join(whole.contexts)}")
    config = whole.get(options.context)
    assert config is not None, "the kubeconfig must contain this context"
    chosen = {}  # the raw `cluster` and `user` entries that the context refers to
    for part in _UNSUPPORTED:
        entries_by_name = {each["name"]: each[part] for each in written.get(f"{part}s", ())}
        chosen[part] = entries_by_name.get(getattr(config.context, part), {})
    for part, keys in _UNSUPPORTED.items():
        for key in keys:
            if chosen[part].get(key):
                raise ApiError(f"{path} sets `{key}`, which is not supported; use a context without it")
    # The raw value is checked, because lightkube replaces a missing server with localhost.
    if not is_safe_server(chosen["cluster"].get("server", "")):
        raise ApiError(
            f"the server in {path} has no TLS, or its URL has more than a host and a port; write https://HOST[:PORT]"
        )
    plug_in = chosen["user"].get("exec") or {}
    if plug_in.get("provideClusterInfo"):
        return config, {"cluster": _build_exec_cluster_info(config, chosen["cluster"])}
    return config, {}


def _build_exec_cluster_info(config: SingleConfig, written: Mapping[str, Any]) -> dict[str, object]:
    """Build the `spec.cluster` field of an `ExecCredential`, from which an `exec` plug-in picks the right token."""
    cluster_info = {key: written[key] for key in ("server", "certificate-authority-data") if written.get(key)}
    if path := config.cluster.certificate_auth:
        cluster_info["certificate-authority-data"] = base64.b64encode(read_pem(config.abs_file(path))).decode()
    extensions = {each["name"]: each["extension"] for each in written.get("extensions") or ()}
    return cluster_info | {"config": extensions.get("client.authentication.k8s.io/exec")}


def _read_yaml(path: str) -> Any:
    with convert_to_file_error(path), convert_recursion_error():
        return yaml.safe_load(read_text(path, PEM_BYTES_MAX))


def _create_tls_context(config: SingleConfig) -> ssl.SSLContext:
    cluster = config.cluster
    user = config.user
    with ExitStack() as files:

        def make_pem_file(path: str | None, data: str | None) -> str:
            """Return the path of a PEM file. Inline base64 `data` is written to a temporary file for OpenSSL."""
            if path and not data:
                return check_pem_file(config.abs_file(path))
            file = files.enter_context(NamedTemporaryFile(buffering=0))
            file.write(base64.b64decode(data or ""))
            return file.name

        if path := cluster.certificate_auth:
            context = ssl.create_default_context(cafile=make_pem_file(path, None))
        elif cluster.certificate_auth_data:
            context = ssl.create_default_context(cafile=make_pem_file(None, cluster.certificate_auth_data))
        else:
            context = httpx2.create_ssl_context(trust_env=False)
        if user and (user.client_cert or user.client_cert_data):
            certificate = make_pem_file(user.client_cert, user.client_cert_data)
            key = make_pem_file(user.client_key, user.client_key_data)
            # Without a password argument, OpenSSL would prompt on the terminal if the key is encrypted.
            context.load_cert_chain(certificate, key, password="")
    return accept_common_authorities(context)


def _create_auth(config: SingleConfig, for_plug_in: Mapping[str, object]) -> httpx2.Auth | None:
    if (user := config.user) is None:
        return None
    if user.exec:
        return _ExecPlugInAuth(user.exec, Path(config.abs_file(".")), for_plug_in)
    if user.token_file:
        return _TokenAuth(partial(read_first_line, config.abs_file(user.token_file)))
    return None if user.token is None else _TokenAuth(partial(str, user.token))


class _TokenAuth(httpx2.Auth):
    """Bearer token authentication that reloads the token after a 401, because the kubelet rotates the token file."""

    def __init__(self, read: Callable[[], str]) -> None:
        self._read = read
        self._token = ""

    @override
    def auth_flow(self, request: httpx2.Request) -> Generator[httpx2.Request, httpx2.Response]:
        tried = self._token = self._token or self._read()
        request.headers["Authorization"] = f"Bearer {tried}"
        if (yield request).status_code == httpx2.codes.UNAUTHORIZED:
            self._token = self._read()
            if self._token != tried:
                request.headers["Authorization"] = f"Bearer {self._token}"
                yield request


class _ExecPlugInAuth(httpx2.Auth):
    """Bearer token authentication that gets its tokens from a kubeconfig's `exec` plug-in.

    lightkube's implementation is not used, because it rejects version 1 of the protocol, starts one process for each
    waiting request, and does not kill a process that hangs.
    """

    def __init__(self, plug_in: Any, folder: Path, spec: Mapping[str, object]) -> None:
        self._plug_in = plug_in
        exec_info = {"apiVersion": plug_in.apiVersion, "kind": "ExecCredential", "spec": {"interactive": False, **spec}}
        # YAML values may be dates, which JSON cannot represent.
        self._exec_info_json = json.dumps(exec_info, default=str)
        self._program = str(folder / plug_in.command) if "/" in plug_in.command else plug_in.command
        self._token = ""
        self._renewing = asyncio.Lock()

    @override
    async def async_auth_flow(self, request: httpx2.Request) -> AsyncGenerator[httpx2.Request, httpx2.Response]:
        if tried := self._token:
            request.headers["Authorization"] = f"Bearer {tried}"
            if (yield request).status_code != httpx2.codes.UNAUTHORIZED:
                return
        async with self._renewing:
            if self._token == tried:
                self._token = await self._fetch_token()
        request.headers["Authorization"] = f"Bearer {self._token}"
        yield request

    async def _fetch_token(self) -> str:
        """Run the plug-in, and return the token that it prints. Kill its process group if this call is cancelled."""
        plug_in = self._plug_in
        failure = f"the kubeconfig's plug-in {self._program}"
        variables = {each.name: each.value for each in plug_in.env or ()} | {
            "KUBERNETES_EXEC_INFO": self._exec_info_json
        }
        try:
            process = await asyncio.create_subprocess_exec(
                self._program,
                *plug_in.args or (),
                env=os.environ | variables,
                stdin=DEVNULL,
                stdout=PIPE,
                stderr=DEVNULL,
                start_new_session=True,
            )
        except OSError as error:
            remedy = pods.choose_remedy("install it on every node", in_pod=pods.advise_on_missing_package("it"))
            raise ApiError(f"{failure} cannot be started: {error.strerror}; {remedy}") from None
        try:
            output, _ = await process.communicate()
        except asyncio.CancelledError:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
            raise
        with suppress(ValueError, LookupError, TypeError):
            if not process.returncode:
                token = json.loads(output)["status"]["token"]
                if isinstance(token, str):
                    return token
        raise ApiError(
            f"{failure} gave no token, and exited with status {process.returncode}; run it by hand to see why"
        )

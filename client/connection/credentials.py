"""The client's token and TLS files. Files are read again while it runs, so both can be replaced under a session.

The last good content stays in use while a file is missing or half written. Without any good token, calls go out
without one: the cluster takes a refused call as a sign of life (I12). No message contains a token.
"""

import os
import re
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import AnyStr

from garbagetruck.base.forking import grpc
from garbagetruck.base.reading import FileError, pem_path, read_first_line, read_pem
from garbagetruck.client.logs import logger_of

TOKEN_PREFIX = "gtk_"  # noqa: S105  # it is the same in every token

Token = str | os.PathLike[str]
"""The token itself, or the `Path` of a file that holds it."""

logger = logger_of("credentials")


@dataclass(frozen=True, slots=True)
class Tls:
    """The paths of the PEM files for a node's TLS port."""

    authority: str | os.PathLike[str] | None = None
    """Who signed the nodes' certificates. None: the system's authorities."""
    certificate: str | os.PathLike[str] | None = None
    """The client's own, for the port that requires one."""
    key: str | os.PathLike[str] | None = None
    """The key of `certificate`, without a passphrase."""

    def __post_init__(self) -> None:
        if bool(self.certificate) != bool(self.key):
            raise ValueError("tls: a client certificate needs both certificate and key; give both or neither")
        if any("-----BEGIN" in str(each) for each in (self.authority, self.certificate, self.key)):
            raise ValueError("tls: give the paths of the files, not their content")


class Credentials:
    """What one connection presents. An argument that is None comes from the environment. Raises `ValueError`."""

    def __init__(self, *, token: Token | None, tls: Tls | bool | None) -> None:
        if token is None:
            file = os.environ.get("GARBAGETRUCK_TOKEN_FILE")
            token = Path(file) if file else os.environ.get("GARBAGETRUCK_TOKEN", "")
        if tls is None:
            files = [os.environ.get(f"GARBAGETRUCK_TLS_{name}") for name in ("AUTHORITY", "CERTIFICATE", "KEY")]
            tls = any(files) and Tls(*files)
        if not isinstance(tls, Tls | bool):
            raise TypeError('tls: write True, or garbagetruck.Tls(authority="authority.pem")')
        if tls is True:
            tls = Tls()
        # Absolute paths, because the program may change its working directory.
        self._token = token if isinstance(token, str) else Path(token).absolute()
        self._files: dict[str, Path] | None = None
        if tls:
            authority = tls.authority or ssl.get_default_verify_paths().cafile
            given = {"authority": authority, "certificate": tls.certificate, "key": tls.key}
            self._files = {name: Path(path).absolute() for name, path in given.items() if path}
        self._pem: dict[str, bytes] = {}
        self._problems: list[str] = []
        self.metadata: tuple[tuple[str, str], ...] = ()
        """Goes with every call."""
        self.token_problem = ""
        """Why calls go without a token although its file was given. Empty: they do not."""
        try:
            self._read_token()
        except ValueError as error:
            if isinstance(self._token, str) or (self._token.name.startswith(TOKEN_PREFIX) and not self._token.exists()):
                raise
            self.token_problem = str(error)
        self._read_tls()

    @property
    def sources(self) -> tuple[object, ...]:
        """The token or its file, and the TLS files. Clients with equal sources are treated alike by the cluster."""
        return self._token, self.uses_tls, *(self._files or {}).values()

    @property
    def uses_tls(self) -> bool:
        return self._files is not None

    @property
    def are_given(self) -> bool:
        return self.has_token or self.uses_tls

    @property
    def has_token(self) -> bool:
        """Whether a token or its file was given. The file may be unusable."""
        return bool(self._token)

    def for_channel(self) -> "grpc.ChannelCredentials":
        return grpc.ssl_channel_credentials(*map(self._pem.get, ("authority", "key", "certificate")))

    def reload(self) -> bool:
        """Read the files again. Returns whether those for TLS have changed, which takes new channels."""
        before = self._pem
        logged = self._problems
        self._problems = []
        for read in (self._read_token, self._read_tls):
            try:
                read()
            except ValueError as error:
                self._problems.append(str(error))
                if self.token_problem and read == self._read_token:
                    self.token_problem = str(error)
                elif str(error) not in logged:
                    logger.warning("%s; the previous content stays in use", error)
        return self._pem != before

    def _read_token(self) -> None:
        if not self._token:
            return
        # `access token` prints the proof on a second line.
        if isinstance(self._token, str):
            token = self._token.strip().partition("\n")[0].strip()
        else:
            token = _read("token file", read_first_line, self._token)
        if not re.fullmatch(r"[!-~]{1,4096}", token):
            file = "" if isinstance(self._token, str) or TOKEN_PREFIX in str(self._token) else f" in {self._token}"
            remedy = "use the first line that `garbagetruck access token` prints"
            raise ValueError(f"token: is empty or malformed{file}; {remedy}")
        self.metadata = (("authorization", f"Bearer {token}"),)
        self.token_problem = ""

    def _read_tls(self) -> None:
        files = self._files or {}
        pem = {name: _read(f"tls {name}", read_pem, path) for name, path in files.items()}
        if pem == self._pem:
            return
        # gRPC accepts any bytes, and then fails every connection without naming the file.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        try:
            if "authority" in files:
                with pem_path(files["authority"]) as authority:
                    context.load_verify_locations(authority)
        except OSError as error:
            raise ValueError(f"tls authority: {files['authority']} is not a certificate in PEM format") from error
        try:
            if "key" in files:
                with pem_path(files["certificate"]) as certificate, pem_path(files["key"]) as key:
                    context.load_cert_chain(certificate, key, password=b"")
        except OSError as error:
            raise ValueError(
                f"tls: {files['certificate']} and {files['key']} are not a certificate and its key; "
                "both must be in PEM format, without a passphrase"
            ) from error
        self._pem = pem


def _read(what: str, read: Callable[[Path], AnyStr], path: Path) -> AnyStr:
    try:
        return read(path)
    except FileError as error:
        problem = str(error)
    if TOKEN_PREFIX in problem:
        problem = "the name looks like a token; give the path of a file"
    raise ValueError(f"{what}: {problem}")

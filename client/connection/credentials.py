"""Loads the client's token and TLS files, and reloads them so that they can be rotated while a session is open.

While a file is missing or half written, its last valid content stays in use. If there has never been a valid token,
calls are still sent, without a token. Even a refused call is useful, because it shows the cluster that the holder is
alive (I12).

No error or log message contains a token.
"""

import os
import re
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from garbagetruck.base.files import path_exists
from garbagetruck.base.forking import grpc
from garbagetruck.base.reading import FileError, read_first_line, read_pem
from garbagetruck.base.variables import QUOTES, read_variable
from garbagetruck.client.logs import get_client_logger

TOKEN_PREFIX = "gtk_"  # noqa: S105  # The prefix is not secret: every token starts with it.

Token = str | os.PathLike[str]
"""An access token: either the token itself as a string, or the `Path` of a file that contains it."""

logger = get_client_logger("credentials")


@dataclass(frozen=True, slots=True)
class Tls:
    """The PEM files with which the client connects to a node's TLS port.

    What you leave out comes from GARBAGETRUCK_TLS_AUTHORITY, or from GARBAGETRUCK_TLS_CERTIFICATE and
    GARBAGETRUCK_TLS_KEY. Pass "" to ignore a variable.

    Raises:
        ValueError: Only one of `certificate` and `key` is given, or a file's content is given instead of its path.
    """

    authority: str | os.PathLike[str] | None = None
    """The path of the CA certificate that signed the nodes' certificates. Without one, the system's CAs count."""
    certificate: str | os.PathLike[str] | None = None
    """The path of the client certificate, for a port that requires mutual TLS."""
    key: str | os.PathLike[str] | None = None
    """The path of the private key of `certificate`. The key must not have a passphrase."""

    def __post_init__(self) -> None:
        if bool(self.certificate) != bool(self.key):
            raise ValueError("tls: a client certificate needs both certificate and key; give both or neither")
        if any("-----BEGIN" in str(each) for each in (self.authority, self.certificate, self.key)):
            raise ValueError("tls: give the paths of the files, not their content")


class Credentials:
    """The token and TLS files of one connection.

    An argument that is None is read from the environment. Raises `ValueError` for a malformed token string, for a token
    that is given in place of a path, or for an unusable TLS file. An unusable token file only sets `token_problem`.
    """

    def __init__(self, *, token: Token | None, tls: Tls | bool | None) -> None:
        if token is None:
            file = read_variable("GARBAGETRUCK_TOKEN_FILE")
            token = Path(file) if file else os.environ.get("GARBAGETRUCK_TOKEN", "")
        tls_files = _complete_from_variables(tls)
        # The paths are made absolute, because the program may change its working directory.
        self._token = token if isinstance(token, str) else Path(token).absolute()
        self._files: dict[str, Path] | None = None
        if tls_files:
            authority = tls_files.authority or ssl.get_default_verify_paths().cafile
            given = {"authority": authority, "certificate": tls_files.certificate, "key": tls_files.key}
            self._files = {name: Path(path).absolute() for name, path in given.items() if path}
        self._pem: dict[str, bytes] = {}
        self._problems: list[str] = []
        self.metadata: tuple[tuple[str, str], ...] = ()
        """The gRPC metadata that is sent with every call. It contains the token, if there is one."""
        self.token_problem = ""
        """The reason why the token file is unusable and calls are sent without a token, or "" if there is none."""
        try:
            self._read_token()
        except ValueError as error:
            # A missing, unreadable or malformed token file is tolerated, because it may be written later. A malformed
            # token string, or a token that was passed in place of a path, will never become valid.
            if isinstance(self._token, str):
                raise
            if self._token.name.startswith(TOKEN_PREFIX) and not path_exists(self._token):
                raise
            self.token_problem = str(error)
        self._load_tls_files()

    @property
    def sources(self) -> tuple[object, ...]:
        """A hashable key made of the token (or the token file's path) and the TLS files.

        Two clients with equal keys have the same credentials, and so the same permissions.
        """
        tls_files = self._files or {}
        return self._token, self.uses_tls, *tls_files.values()

    @property
    def uses_tls(self) -> bool:
        return self._files is not None

    @property
    def has_token_or_tls(self) -> bool:
        """True if a token or TLS is configured."""
        return self.has_token or self.uses_tls

    @property
    def has_token(self) -> bool:
        """True if a token or a token file was given, even if the file is unusable."""
        return bool(self._token)

    def channel_credentials(self) -> "grpc.ChannelCredentials":
        return grpc.ssl_channel_credentials(*map(self._pem.get, ("authority", "key", "certificate")))

    def reload(self) -> bool:
        """Reload the files, and return True if the TLS files have changed, so that new channels are needed."""
        before = self._pem
        logged = self._problems
        self._problems = []
        for read in (self._read_token, self._load_tls_files):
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
        # Use only the first line: `garbagetruck access token` adds a second line, which is meant for the grant.
        if isinstance(self._token, str):
            token = self._token.strip().partition("\n")[0].strip()
        else:
            token = _read_file("token file", read_first_line, self._token)
        may_be_secret = isinstance(self._token, str) or TOKEN_PREFIX in str(self._token)
        file = "" if may_be_secret else f" in {self._token}"
        if token.startswith(QUOTES):
            raise ValueError(f"token: has quotes around it{file}; remove them")
        if not re.fullmatch(r"[!-~]{1,4096}", token):
            remedy = "use the first line that `garbagetruck access token` prints"
            raise ValueError(f"token: is empty or malformed{file}; {remedy}")
        self.metadata = (("authorization", f"Bearer {token}"),)
        self.token_problem = ""

    def _load_tls_files(self) -> None:
        files = self._files or {}
        pem = {name: _read_file(f"tls {name}", read_pem, path) for name, path in files.items()}
        if pem == self._pem:
            return
        # The files are validated here: gRPC accepts any bytes, and then fails every connection without naming the file.
        # OpenSSL opens each file itself, so it cannot validate a pipe that has been read.
        regular = {name for name, path in files.items() if not path.is_fifo()}
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        try:
            if "authority" in regular:
                context.load_verify_locations(files["authority"])
        except OSError as error:
            raise ValueError(f"tls authority: {files['authority']} is not a certificate in PEM format") from error
        try:
            if {"certificate", "key"} <= regular:
                context.load_cert_chain(files["certificate"], files["key"], password=b"")
        except OSError as error:
            raise ValueError(
                f"tls: {files['certificate']} and {files['key']} are not a certificate and its key; "
                "both must be in PEM format, without a passphrase"
            ) from error
        self._pem = pem


def _complete_from_variables(tls: Tls | bool | None) -> Tls | None:
    """Return the TLS files, with those that `tls` leaves out taken from their variables, or None if TLS is off."""
    if not isinstance(tls, Tls | bool | None):
        raise TypeError('tls: write True, or garbagetruck.Tls(authority="authority.pem")')
    if tls is False:
        return None
    given = Tls(authority="") if tls is True else tls or Tls()
    authority, certificate, key = given.authority, given.certificate, given.key
    if authority is None:
        authority = read_variable("GARBAGETRUCK_TLS_AUTHORITY")
    if certificate is None and key is None:
        certificate = read_variable("GARBAGETRUCK_TLS_CERTIFICATE")
        key = read_variable("GARBAGETRUCK_TLS_KEY")
    if tls is None and not (authority or certificate or key):
        return None
    return Tls(authority, certificate, key)


def _read_file[Content](what: str, read: Callable[[Path], Content], path: Path) -> Content:
    """Read a credentials file with `read`. Raises a `ValueError` whose message never contains a token."""
    try:
        return read(path)
    except FileError as error:
        problem = str(error)
    if TOKEN_PREFIX in problem:
        problem = "the name looks like a token; give the path of a file"
    raise ValueError(f"{what}: {problem}")

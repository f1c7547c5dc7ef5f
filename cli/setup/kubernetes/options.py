"""Parses the options of `init --kubernetes`. Each function raises `UsageError` for a value that would not work."""

import re
from dataclasses import dataclass
from urllib.parse import parse_qs, urlsplit

from garbagetruck import __version__
from garbagetruck.cli.exits import UsageError

RELEASE_CHARACTERS_MAX = 52
"""The maximum length of a Helm release's name.

Kubernetes creates a label from the StatefulSet's name plus 11 characters, and a label may have only 63 characters.
"""
NAMESPACE_CHARACTERS_MAX = 63
CLAIM_CHARACTERS_MAX = 253
USER_ID_MAX = 2**31 - 1
IMAGE_USER = 10001

_LABEL = r"[a-z0-9](?:[a-z0-9-]*[a-z0-9])?"
_PATH_PART = r"[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*"
_IMAGE = re.compile(
    rf"(?P<repository>(?:[A-Za-z0-9][A-Za-z0-9.-]*(?::[0-9]+)?/)?{_PATH_PART}(?:/{_PATH_PART})*)"
    r"(?::(?P<tag>\w[\w.-]{0,127}))?"
    r"(?P<digest>@sha256:[0-9a-f]{64})?",
    re.ASCII,
)
_UNUSABLE_RELEASES = frozenset({"ca", "y", "n", "yes", "no", "on", "off", "true", "false", "null"})
"""Forbidden release names. `ca` would clash with the CA's file api-ca.pem, and YAML reads the rest as non-strings."""
_OBJECT_SUFFIXES = ("-app", "-client", "-founders", "-members")
"""The suffixes that are appended to a release's name to name its Kubernetes objects."""


@dataclass(frozen=True, slots=True)
class Release:
    """A Helm release, and the names that the chart derives from it."""

    namespace: str
    name: str

    @property
    def path(self) -> str:
        """The release as `NAMESPACE/NAME`, the form that `--kubernetes` takes."""
        return f"{self.namespace}/{self.name}"

    @property
    def selector(self) -> str:
        """The label selector for the pods of the release's nodes."""
        return f"app.kubernetes.io/name=garbagetruck,app.kubernetes.io/instance={self.name}"

    def pod_names(self, count: int) -> list[str]:
        return [f"{self.name}-{number}" for number in range(count)]

    def host_names(self, pod_count: int, cluster_domain: str) -> list[str]:
        """Return all DNS names of the Service and of the pods."""
        names = []
        for host in (self.name, *(f"{pod}.{self.name}-members" for pod in self.pod_names(pod_count))):
            in_namespace = f"{host}.{self.namespace}"
            names += [host, in_namespace, f"{in_namespace}.svc", f"{in_namespace}.svc.{cluster_domain}"]
        return names


@dataclass(frozen=True, slots=True)
class Image:
    repository: str
    tag: str
    """The image's tag, optionally followed by a digest such as `@sha256:...`."""


@dataclass(frozen=True, slots=True)
class User:
    uid: int
    gid: int


def parse_release(given: str) -> Release:
    namespace, slash, name = given.strip().partition("/")
    if not slash:
        raise UsageError(f"{given!r} is not NAMESPACE/RELEASE; write both, as in apps/truck", "--kubernetes")
    if not re.fullmatch(_LABEL, namespace) or len(namespace) > NAMESPACE_CHARACTERS_MAX:
        remedy = f"use up to {NAMESPACE_CHARACTERS_MAX} lower-case letters, digits and dashes"
        raise UsageError(f"{namespace!r} is not the name of a namespace; {remedy}", "--kubernetes")
    if not re.fullmatch(_LABEL, name) or name[0].isdigit() or len(name) > RELEASE_CHARACTERS_MAX:
        remedy = f"use up to {RELEASE_CHARACTERS_MAX} lower-case letters, digits and dashes, and begin with a letter"
        raise UsageError(f"{name!r} is not the name of a release; {remedy}", "--kubernetes")
    if name in _UNUSABLE_RELEASES:
        raise UsageError(f"a release cannot be called {name!r}; use another name, such as truck", "--kubernetes")
    if name.endswith(_OBJECT_SUFFIXES):
        problem = f"{name!r} could be the name of an object that belongs to the release {name.rpartition('-')[0]!r}"
        raise UsageError(f"{problem}; use a name with another ending", "--kubernetes")
    return Release(namespace, name)


def parse_image(given: str) -> Image:
    """Parse the value of --image. The default tag is this program's version."""
    found = _IMAGE.fullmatch(given.strip())
    if found is None:
        remedy = f"write it as for `docker push`, such as registry.example.com/garbagetruck:{__version__}"
        raise UsageError(f"{given!r} is not the name of an image; {remedy}", "--image")
    tag = found["tag"] or __version__
    return Image(found["repository"], tag + (found["digest"] or ""))


def parse_pvc_name(given: str) -> str:
    claim = given.strip()
    if not re.fullmatch(rf"{_LABEL}(?:\.{_LABEL})*", claim) or len(claim) > CLAIM_CHARACTERS_MAX:
        remedy = "write one name as `kubectl get pvc` shows it, without its namespace"
        raise UsageError(f"{given!r} is not the name of a PersistentVolumeClaim; {remedy}", "--claim")
    return claim


def parse_user(given: str) -> User:
    """Parse `UID` or `UID:GID`. The group id defaults to the user id."""
    found = re.fullmatch(r"([0-9]{1,10})(?::([0-9]{1,10}))?", given.strip())
    if found is None:
        remedy = (
            "write the numeric user id, and optionally the group id, with which your application runs, as in 1000 or"
            " 1000:33"
        )
        raise UsageError(f"{given!r} is not UID or UID:GID; {remedy}", "--user")
    user = User(int(found[1]), int(found[2] or found[1]))
    if user.uid == 0:
        raise UsageError("the nodes do not run as root; name another user, and run your application as it", "--user")
    if max(user.uid, user.gid) > USER_ID_MAX:
        raise UsageError(f"{given!r} is too large; Kubernetes allows ids up to {USER_ID_MAX}", "--user")
    return user


def validate_dsn(given: str) -> str:
    """Return the PostgreSQL DSN unchanged, but reject one with a password, which would end up in a ConfigMap."""
    address = urlsplit(given)
    if address.password is not None or "password" in parse_qs(address.query):
        remedy = "leave it out, and save it in the folder as secrets/db.password"
        raise UsageError(f"the address has a password, which would end up in a ConfigMap; {remedy}", "--postgres")
    return given

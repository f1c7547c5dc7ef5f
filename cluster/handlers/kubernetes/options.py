"""Reads a `kubernetes` handler's options and a client's parameters, without I/O.

A namespace has the target `kubernetes:/CLUSTER/NAMESPACE`, and an object in it `…/NAMESPACE/KIND/NAME`.

Invariants:

- A target has the kind as the operator wrote it, and the API server has to list exactly that spelling. So an object has
  one target, in every handler of its cluster.
- A name is one segment of a URL's path, and needs no encoding.
- Nothing is taken from the environment: the operator names the server or the kubeconfig's context.

Must not know: requests.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from garbagetruck.base.addresses import is_loopback
from garbagetruck.cluster.handlers import check_keys, check_plain_name
from garbagetruck.cluster.handlers.interface import InvalidParametersError, Store
from garbagetruck.cluster.handlers.services import place_of_url, split_url
from garbagetruck.cluster.handlers.settings import HandlerSettingsError, read_options, store_options

SCHEME = "kubernetes"
NAMESPACES = "namespaces"
"""The only kind that is not itself in a namespace."""
KINDS_MAX = 64
NAMESPACES_MAX = 64
SHOW_CLUSTER = "kubectl get namespace kube-system -o jsonpath='{.metadata.uid}'"

_DNS_LABEL = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
_LABEL_WORD = r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,61}[A-Za-z0-9])?"
_NAMESPACE = re.compile(_DNS_LABEL)
_KIND = re.compile(rf"{_DNS_LABEL}(?:\.{_DNS_LABEL})*")
_LABEL = re.compile(rf"(?:{_KIND.pattern}/)?{_LABEL_WORD}={_LABEL_WORD}")
_NAME = re.compile(r"[a-z0-9][a-z0-9.:-]{0,252}")
_UID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_ALIASES = {"events.events.k8s.io": "events"}
"""Kinds whose objects another API group serves, too."""

# -- The operator's options --------------------------------------------------------------------------------------------


class KubernetesOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The options of a `kubernetes` handler."""

    cluster: str = ""
    """What the cluster is called in targets: the UID of its namespace `kube-system`. Required."""
    verify_cluster: bool = True
    """Whether to compare `cluster` with the server's answer. If not, it may be any plain name."""
    kinds: list[str]
    """Each as `PLURAL.GROUP`, or `PLURAL` in the core group."""
    namespaces: list[str]
    """Names, and prefixes that end with `*`."""
    label: str
    """`KEY=VALUE`. Only what has this label is deleted."""
    server: str = ""
    service_account: str = ""
    """With `server`: the folder that holds `token` and `ca.crt`."""
    kubeconfig: str = ""
    context: str = ""
    """With `kubeconfig`. The file's current context is never used, since `kubectl` changes it."""


def read_kubernetes_options(handler: str, options: Mapping[str, object]) -> KubernetesOptions:
    """Read and check the options. Raises `HandlerSettingsError`."""
    read = read_options(handler, options, KubernetesOptions)
    if read.verify_cluster and not _UID.fullmatch(read.cluster):
        raise HandlerSettingsError(handler, "cluster", "is missing or no UID", f"write the output of {SHOW_CLUSTER}")
    check_plain_name(handler, "cluster", read.cluster)
    _check_scope(handler, read)
    _check_connection(handler, read)
    return read


def store_of(options: KubernetesOptions) -> Store:
    """The way to the server is a part of the place only if the server need not prove its cluster."""
    if options.verify_cluster:
        place = f"the cluster {options.cluster}"
    elif options.server:
        place = place_of_server(options.server)
    else:
        place = f"the context {options.context} of {Path(options.kubeconfig)}"
    return Store("", place, f"{SCHEME}:/{options.cluster}", store_options(label=options.label))


def place_of_server(url: str) -> str:
    """With its path, by which a proxy such as Rancher's chooses the cluster."""
    return place_of_url(url) + urlsplit(url).path.rstrip("/")


def _check_scope(handler: str, options: KubernetesOptions) -> None:
    for option, count_max in (("kinds", KINDS_MAX), ("namespaces", NAMESPACES_MAX)):
        if not 1 <= (count := len(getattr(options, option))) <= count_max:
            raise HandlerSettingsError(handler, option, f"has {count} entries", f"name 1 to {count_max}")
    for kind in options.kinds:
        if not _KIND.fullmatch(kind):
            remedy = "write it as `kubectl api-resources -o name` does, as in pods or jobs.batch"
            raise HandlerSettingsError(handler, "kinds", f"{kind!r} is not the full name of a kind", remedy)
        if kind in _ALIASES:
            raise HandlerSettingsError(handler, "kinds", f"{kind!r} is a second name", f"write {_ALIASES[kind]}")
    for pattern in options.namespaces:
        if not _NAMESPACE.fullmatch(example_of(pattern)):
            remedy = "write a name, or a prefix and a star, as in preview-*"
            raise HandlerSettingsError(handler, "namespaces", f"{pattern!r} matches no namespace", remedy)
    if not _LABEL.fullmatch(options.label):
        raise HandlerSettingsError(handler, "label", "is not a label", "write KEY=VALUE, as in cleanup=garbagetruck")


def _check_connection(handler: str, options: KubernetesOptions) -> None:
    given = {each for each in ("server", "service_account", "kubeconfig", "context") if getattr(options, each)}
    if given not in ({"server", "service_account"}, {"kubeconfig", "context"}):
        remedy = "give `server` and `service_account`, or `kubeconfig` and `context`"
        raise HandlerSettingsError(handler, "", "does not name one way to the API server", remedy)
    option = "kubeconfig" if options.kubeconfig else "service_account"
    if not Path(getattr(options, option)).is_absolute():
        raise HandlerSettingsError(handler, option, "is not an absolute path", "write its path in full")
    if options.server:
        remedy = "write https://HOST[:PORT], as in https://kubernetes.default.svc"
        split_url(handler, "server", options.server, remedy)
        if not is_safe_server(options.server):
            raise HandlerSettingsError(handler, "server", "has no TLS, or holds more than an address", remedy)


def is_safe_server(url: str) -> bool:
    """Whether this address is reached with TLS or on this machine, and holds no credentials."""
    try:
        parts = split_url("", "", url, "")
    except HandlerSettingsError:
        return False
    is_private = parts.scheme == "https" or is_loopback(parts.hostname or "")
    return is_private and parts.username is None and not parts.query and not parts.fragment


def example_of(pattern: str) -> str:
    """The name of a namespace that this entry of `namespaces` allows."""
    return f"{pattern[:-1]}x" if pattern.endswith("*") else pattern


# -- A client's parameters ---------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Place:
    """Where an object is. A namespace counts as being in itself, as it does for RBAC."""

    kind: str
    namespace: str
    name: str
    uid: str = ""
    """If given, no other object of this name is meant."""

    @property
    def plural(self) -> str:
        return self.kind.partition(".")[0]

    @property
    def group(self) -> str:
        return self.kind.partition(".")[2]

    def target(self, cluster: str) -> str:
        namespace = f"{SCHEME}:/{cluster}/{self.namespace}"
        return namespace if self.kind == NAMESPACES else f"{namespace}/{self.kind}/{self.name}"


def locate(parameters: Mapping[str, str], options: KubernetesOptions) -> Place:
    """Find the place that the parameters name. Raises `InvalidParametersError`."""
    check_keys(parameters, ("kind", "namespace", "name", "uid"), "give `kind`, `namespace` and `name`")
    kind = _kind(parameters.get("kind", ""), options.kinds)
    name = parameters.get("name", "")
    if not _NAME.fullmatch(name):
        remedy = "give the object's metadata.name: 1 to 253 of a-z, 0-9, `-`, `.` and `:`"
        raise InvalidParametersError("name", "is missing, or not the name of an object", remedy)
    if "uid" in parameters and not _UID.fullmatch(parameters["uid"]):
        raise InvalidParametersError("uid", "is not a UID", "give the object's metadata.uid, or leave it out")
    if kind != NAMESPACES:
        namespace = _namespace("namespace", parameters.get("namespace"), options.namespaces)
    elif "namespace" in parameters:
        raise InvalidParametersError("namespace", "is not for the kind namespaces", "give the namespace as `name`")
    else:
        namespace = _namespace("name", name, options.namespaces)
    return Place(kind, namespace, name, parameters.get("uid", ""))


def _kind(given: str, kinds: Sequence[str]) -> str:
    """The operator's kind that is meant by `Job`, `jobs`, `job.batch` and the like."""
    if given in kinds:
        return given
    word, _, group = given.lower().partition(".")
    plurals = (word, f"{word}s", f"{word}es", f"{word.removesuffix('y')}ies")
    meant = {each for each in kinds if each.partition(".")[0] in plurals and group in ("", each.partition(".")[2])}
    if len(meant) != 1:
        problem = "could mean several kinds" if meant else "is missing, or not a kind of this handler"
        raise InvalidParametersError("kind", problem, f"name one of {', '.join(sorted(meant) or kinds)}")
    return meant.pop()


def _namespace(parameter: str, given: str | None, patterns: Sequence[str]) -> str:
    remedy = f"name a namespace among {', '.join(patterns)}"
    if given is None:
        if len(patterns) > 1 or patterns[0].endswith("*"):
            raise InvalidParametersError(parameter, "is missing", remedy)
        return patterns[0]
    is_allowed = any(given.startswith(each[:-1]) if each.endswith("*") else given == each for each in patterns)
    if not is_allowed or not _NAMESPACE.fullmatch(given):
        raise InvalidParametersError(parameter, "is not a namespace of this handler", remedy)
    return given

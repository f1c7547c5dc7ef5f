"""Parses and validates a `kubernetes` handler's options and a cleanup's parameters, without I/O.

A namespace has the target `kubernetes:/CLUSTER/NAMESPACE`, and an object in it has `…/NAMESPACE/KIND/NAME`.

Invariants:

- A target contains the object's kind as the operator configured it, and the API server must list exactly that spelling.
  An object therefore has the same target in every handler for its Kubernetes cluster.
- A name is a single segment of a URL's path, and needs no encoding.
- Nothing is taken from the environment. The operator names the server or the kubeconfig's context explicitly.

This module does not deal with requests to the Kubernetes API.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from garbagetruck.base.addresses import is_loopback
from garbagetruck.cluster.handlers import check_plain_name, reject_unknown_parameters
from garbagetruck.cluster.handlers.interface import InvalidParametersError, Store
from garbagetruck.cluster.handlers.services import split_url, store_address_from_url
from garbagetruck.cluster.handlers.settings import HandlerSettingsError, read_options, serialize_store_options

SCHEME = "kubernetes"
NAMESPACES = "namespaces"
"""The kind name of Kubernetes namespaces. It is the only cluster-scoped kind that the handler supports."""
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
"""Maps a kind that is an alias in another API group to the name that the operator must use instead."""

# -- The operator's options --------------------------------------------------------------------------------------------


class KubernetesOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The options of a `kubernetes` handler."""

    cluster: str = ""
    """The Kubernetes cluster's name in cleanup targets, which is the UID of its `kube-system` namespace. Required."""
    verify_cluster: bool = True
    """Whether to check that `cluster` matches the UID that the server reports.

    If not, `cluster` may be any plain name.
    """
    kinds: list[str]
    """The kinds of objects that may be deleted, each as `PLURAL.GROUP`, or as `PLURAL` for the core API group."""
    namespaces: list[str]
    """The namespaces in which objects may be deleted. Each entry is a name, or a prefix followed by `*`."""
    label: str
    """The label, as `KEY=VALUE`, that an object must have in order to be deleted."""
    server: str = ""
    service_account: str = ""
    """The folder that contains the service account's `token` and `ca.crt` files. It is used together with `server`."""
    kubeconfig: str = ""
    context: str = ""
    """The context to use from `kubeconfig`. The file's current context is never used, because `kubectl` changes it."""


def read_kubernetes_options(handler: str, options: Mapping[str, object]) -> KubernetesOptions:
    """Parse and validate a `kubernetes` handler's options. Raise `HandlerSettingsError` if they are invalid."""
    read = read_options(handler, options, KubernetesOptions)
    if read.verify_cluster and not _UID.fullmatch(read.cluster):
        raise HandlerSettingsError(
            handler, "cluster", "is missing or is not a UID", f"write the output of {SHOW_CLUSTER}"
        )
    check_plain_name(handler, "cluster", read.cluster)
    _check_kinds_namespaces_and_label(handler, read)
    _check_connection_options(handler, read)
    return read


def describe_store(options: KubernetesOptions) -> Store:
    """Describe the Kubernetes cluster as a `Store`.

    With `verify_cluster`, the description names only the cluster's UID, so the server's address can change freely.
    Otherwise it names the server or the kubeconfig's context.
    """
    if options.verify_cluster:
        place = f"the cluster {options.cluster}"
    elif options.server:
        place = normalize_server_url(options.server)
    else:
        place = f"the context {options.context} of {Path(options.kubeconfig)}"
    return Store("", place, f"{SCHEME}:/{options.cluster}", serialize_store_options(label=options.label))


def normalize_server_url(url: str) -> str:
    """Normalize an API server's URL.

    The path is kept, because a proxy such as Rancher uses it to select the cluster.
    """
    return store_address_from_url(url) + urlsplit(url).path.rstrip("/")


def _check_kinds_namespaces_and_label(handler: str, options: KubernetesOptions) -> None:
    for option, count_max in (("kinds", KINDS_MAX), ("namespaces", NAMESPACES_MAX)):
        count = len(getattr(options, option))
        if not 1 <= count <= count_max:
            raise HandlerSettingsError(handler, option, f"has {count} entries", f"name 1 to {count_max}")
    for kind in options.kinds:
        if not _KIND.fullmatch(kind):
            remedy = "write it as `kubectl api-resources -o name` does, as in pods or jobs.batch"
            raise HandlerSettingsError(handler, "kinds", f"{kind!r} is not the full name of a kind", remedy)
        if kind in _ALIASES:
            raise HandlerSettingsError(
                handler, "kinds", f"{kind!r} is an alias of another kind", f"write {_ALIASES[kind]}"
            )
    for pattern in options.namespaces:
        if not _NAMESPACE.fullmatch(make_example_namespace(pattern)):
            remedy = "write a name, or a prefix and a star, as in preview-*"
            raise HandlerSettingsError(handler, "namespaces", f"{pattern!r} matches no namespace", remedy)
    if not _LABEL.fullmatch(options.label):
        raise HandlerSettingsError(handler, "label", "is not a label", "write KEY=VALUE, as in cleanup=garbagetruck")


def _check_connection_options(handler: str, options: KubernetesOptions) -> None:
    given = {each for each in ("server", "service_account", "kubeconfig", "context") if getattr(options, each)}
    if given not in ({"server", "service_account"}, {"kubeconfig", "context"}):
        remedy = "give `server` and `service_account`, or `kubeconfig` and `context`"
        raise HandlerSettingsError(handler, "", "must have exactly one way to connect to the API server", remedy)
    option = "kubeconfig" if options.kubeconfig else "service_account"
    if not Path(getattr(options, option)).is_absolute():
        raise HandlerSettingsError(handler, option, "is not an absolute path", "write its path in full")
    if options.server:
        remedy = "write https://HOST[:PORT], as in https://kubernetes.default.svc"
        split_url(handler, "server", options.server, remedy)
        if not is_safe_server(options.server):
            raise HandlerSettingsError(handler, "server", "has no TLS, or has more than a host and a port", remedy)


def is_safe_server(url: str) -> bool:
    """Return True if the URL uses TLS or a loopback host, and has no user name, query or fragment."""
    try:
        parts = split_url("", "", url, "")
    except HandlerSettingsError:
        return False
    is_private = parts.scheme == "https" or is_loopback(parts.hostname or "")
    return is_private and parts.username is None and not parts.query and not parts.fragment


def make_example_namespace(pattern: str) -> str:
    """Return a namespace name that matches an entry of the `namespaces` option, which may end with `*`."""
    return f"{pattern[:-1]}x" if pattern.endswith("*") else pattern


# -- A client's parameters ---------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Place:
    """The kind, namespace and name that identify a Kubernetes object.

    If the object is itself a Namespace, the field `namespace` holds the object's own name, as it does in Kubernetes'
    permission (RBAC) checks.
    """

    kind: str
    namespace: str
    name: str
    uid: str = ""
    """If set, the cleanup applies only to the object with this UID, and not to another object with the same name."""

    @property
    def plural(self) -> str:
        return self.kind.partition(".")[0]

    @property
    def group(self) -> str:
        return self.kind.partition(".")[2]

    def target(self, cluster: str) -> str:
        namespace = f"{SCHEME}:/{cluster}/{self.namespace}"
        return namespace if self.kind == NAMESPACES else f"{namespace}/{self.kind}/{self.name}"


def parse_location(parameters: Mapping[str, str], options: KubernetesOptions) -> Place:
    """Validate a cleanup's parameters, and return the Kubernetes object that they identify.

    Raise `InvalidParametersError` if the parameters are invalid.
    """
    reject_unknown_parameters(parameters, ("kind", "namespace", "name", "uid"), "give `kind`, `namespace` and `name`")
    kind = _resolve_kind(parameters.get("kind", ""), options.kinds)
    name = parameters.get("name", "")
    if not _NAME.fullmatch(name):
        remedy = "give the object's metadata.name: 1 to 253 characters from a-z, 0-9, `-`, `.` and `:`"
        raise InvalidParametersError("name", "is missing, or not the name of an object", remedy)
    if "uid" in parameters and not _UID.fullmatch(parameters["uid"]):
        raise InvalidParametersError("uid", "is not a UID", "give the object's metadata.uid, or leave it out")
    if kind != NAMESPACES:
        namespace = _resolve_namespace("namespace", parameters.get("namespace"), options.namespaces)
    elif "namespace" in parameters:
        raise InvalidParametersError("namespace", "cannot be used with kind=namespaces", "give the namespace as `name`")
    else:
        namespace = _resolve_namespace("name", name, options.namespaces)
    return Place(kind, namespace, name, parameters.get("uid", ""))


def _resolve_kind(given: str, kinds: Sequence[str]) -> str:
    """Resolve a client's spelling of a kind, such as `Job`, `jobs` or `job.batch`, to one of the configured kinds."""
    if given in kinds:
        return given
    word, _, group = given.lower().partition(".")
    plurals = (word, f"{word}s", f"{word}es", f"{word.removesuffix('y')}ies")
    matches = set()
    for kind in kinds:
        plural, _, kind_group = kind.partition(".")
        if plural in plurals and group in ("", kind_group):
            matches.add(kind)
    if len(matches) != 1:
        problem = "could mean several kinds" if matches else "is missing, or not a kind of this handler"
        raise InvalidParametersError("kind", problem, f"name one of {', '.join(sorted(matches) or kinds)}")
    return matches.pop()


def _resolve_namespace(parameter: str, given: str | None, patterns: Sequence[str]) -> str:
    """Return the cleanup's namespace, after checking that the handler's `namespaces` option allows it.

    The namespace may be omitted if the option names exactly one.
    """
    remedy = f"name a namespace among {', '.join(patterns)}"
    if given is None:
        if len(patterns) > 1 or patterns[0].endswith("*"):
            raise InvalidParametersError(parameter, "is missing", remedy)
        return patterns[0]
    is_allowed = any(given.startswith(each[:-1]) if each.endswith("*") else given == each for each in patterns)
    if not is_allowed or not _NAMESPACE.fullmatch(given):
        raise InvalidParametersError(parameter, "is not a namespace of this handler", remedy)
    return given

"""Generates, parses and edits the text of values.yaml. It does no I/O, and raises `TextError` for an invalid file.

The operator also edits the file, so an edit here replaces single values, and preserves comments and layout.
"""

import json
import textwrap
from collections.abc import Mapping
from typing import Any

import msgspec
import tomlkit
import yaml

from garbagetruck import __version__
from garbagetruck.base.reading import TextError, convert_recursion_error
from garbagetruck.cli.setup.kubernetes.options import IMAGE_USER, Image, User

SECRETS_FOLDER = "/etc/secrets"
"""Where the chart mounts the nodes' Secret."""
CHART_TABLES = ("node", "cluster", "api_tls", "access", "console")
"""The tables of node.toml that the chart generates, and that `config` therefore must not contain."""

Choice = dict[str, str | int]
"""The Helm values that one command-line option sets, by dotted key, such as `image.tag` or `volumes.0.name`."""

_INITIAL_VALUES = """\
# The values of the Helm release. chart/values.yaml describes all of them.
# After a change, run `garbagetruck init` for this folder, and then the commands that it prints.

clusterId: {cluster_id}  # it never changes
# A restore changes the next two lines: see `garbagetruck docs deploy/helm`.
restoring: false
incarnation: 1

image:
  repository: {repository}
  tag: {tag}
  pullSecrets: []
replicas: 3
serviceAccount: {{ create: true }}

# Enough for a million leases.
resources:
  requests:
    cpu: "1"
    memory: 3Gi
  limits:
    memory: 3Gi

# The nodes can delete only the temporary folders of their own user, so run your applications as that user.
# Kubernetes may change the group of all files in the claim to fsGroup.
# On OpenShift, which assigns the user, replace the next four lines with `podSecurityContext: null`.
podSecurityContext:
  runAsUser: {user.uid}
  runAsGroup: {user.gid}
  fsGroup: {user.gid}

# Applications must mount the whole claim, at the same path.
volumes:
  - name: files
    persistentVolumeClaim:
      claimName: {claim}
volumeMounts:
  - name: files
    mountPath: {root}

monitoring:
  podMonitor: false
  prometheusRule: false
  labels: {{}}

# The nodes' settings, in TOML: see `garbagetruck docs configuration`.
config: |
  [handlers.file]
  roots = {roots}
  directories = true
  default_root = true
  trash = "7d"  # `garbagetruck trash restore` brings a file back for so long
  free_space_min = "5%"  # on a fuller disk, the oldest entries of the trash are purged early
"""


def render_initial_values_yaml(cluster_id: str, image: Image, claim: str, user: User, root: str) -> str:
    return _INITIAL_VALUES.format(
        cluster_id=_format_scalar(cluster_id),
        repository=_format_scalar(image.repository),
        tag=_format_scalar(image.tag),
        user=user,
        claim=_format_scalar(claim),
        root=_format_scalar(root),
        roots=tomlkit.item([root]).as_string(),
    )


def values_set_by_options(image: Image | None, claim: str | None, user: User | None) -> dict[str, Choice]:
    """Return the Helm values that each given option sets, keyed by the option's flag."""
    choices: dict[str, Choice] = {}
    if image is not None:
        choices["--image"] = {"image.repository": image.repository, "image.tag": image.tag}
    if claim is not None:
        choices["--claim"] = {"volumes.0.persistentVolumeClaim.claimName": claim}
    if user is not None:
        choices["--user"] = {
            "podSecurityContext.runAsUser": user.uid,
            "podSecurityContext.runAsGroup": user.gid,
            "podSecurityContext.fsGroup": user.gid,
        }
    return choices


def _format_scalar(value: str | int) -> str:
    """Format a value for YAML. Strings are quoted, because YAML would read a tag such as 1.10 as a number."""
    return json.dumps(value, ensure_ascii=False)


# -- Reading -----------------------------------------------------------------------------------------------------------


class ImageValues(msgspec.Struct, rename="camel"):
    repository: str
    tag: str | int = ""
    pull_secrets: list[dict[str, str]] = []

    @property
    def reference(self) -> str:
        tag = __version__ if self.tag == "" else self.tag
        return f"{self.repository}:{tag}"


class SecurityValues(msgspec.Struct, rename="camel"):
    run_as_user: int | None = IMAGE_USER
    run_as_group: int | None = IMAGE_USER
    fs_group: int | None = IMAGE_USER


class TlsValues(msgspec.Struct, rename="camel"):
    node_secret: str = ""
    api_secret: str = ""


class MonitoringValues(msgspec.Struct, rename="camel"):
    pod_monitor: bool | None = False


class ContainerValues(msgspec.Struct, rename="camel"):
    name: str
    image: str
    restart_policy: str | None = None

    @property
    def is_sidecar(self) -> bool:
        """True if the container starts before the node, and so also runs during a restore."""
        return self.restart_policy == "Always"


class Values(msgspec.Struct, rename="camel"):
    """The Helm values that `init` reads, with the same defaults as in the chart."""

    image: ImageValues
    found: bool = False
    cluster_id: str = ""
    restoring: bool = False
    incarnation: int = 1
    replicas: int = 3
    secret: str = ""
    tls: TlsValues = msgspec.field(default_factory=TlsValues)
    monitoring: MonitoringValues = msgspec.field(default_factory=MonitoringValues)
    pod_security_context: SecurityValues | None = msgspec.field(default_factory=SecurityValues)
    """None leaves the user and the groups to the platform."""
    extra_containers: list[ContainerValues] = []
    volumes: list[dict[str, Any]] = []
    volume_mounts: list[dict[str, Any]] = []
    env: list[dict[str, Any]] = []
    config: str = ""
    cluster_domain: str = "cluster.local"


def parse(text: str) -> Values:
    try:
        with convert_recursion_error():
            loaded = _load(text)
    except yaml.YAMLError as error:
        raise TextError(
            f"is not valid YAML: {_describe_yaml_error(error)}", "correct it, and indent with spaces"
        ) from error
    _refuse_repeated_keys(text)
    if isinstance(loaded, dict):
        loaded = {key: value for key, value in loaded.items() if _is_set(key, value)}
    try:
        return msgspec.convert(loaded, Values)
    except msgspec.ValidationError as error:
        raise TextError(f"has a wrong value: {error}", "correct it; text such as 1.10 needs quotes") from error


def _is_set(key: object, value: object) -> bool:
    """Return False for a top-level null that stands for the default, and for a key that the chart cannot have."""
    return isinstance(key, str) and (value is not None or key == "podSecurityContext")


def _load(text: str) -> object:
    try:
        return yaml.safe_load(text)
    except (ValueError, KeyError, AttributeError) as error:  # PyYAML raises these for a value such as 2026-13-01
        raise TextError("has a value that is no valid date, number or switch", "put that value in quotes") from error


def check_against_chart(text: str, chart_defaults: str) -> None:
    """Raise `TextError` for values that Helm would silently ignore or misread. Call this after `parse`."""
    defaults = yaml.safe_load(chart_defaults)
    for key, value in yaml.safe_load(text).items():
        if key not in defaults:
            raise TextError(
                f"has `{key}`, which the chart does not know", "correct it; chart/values.yaml lists all keys"
            )
        if key != "config" and isinstance(value, str) and " [" in value:
            raise TextError(f"has a TOML table in `{key}`", "move the table to the end of `config`")
        default = defaults[key]
        needs_same_type = value is not None and isinstance(default, int | list | dict)
        if needs_same_type and type(value) is not type(default):
            raise TextError(f"has `{key}: {value}`", f"write a value like its default, {json.dumps(default)}")


def _describe_yaml_error(error: yaml.YAMLError) -> str:
    if isinstance(error, yaml.MarkedYAMLError) and error.problem_mark is not None:
        return f"{error.problem}, in line {error.problem_mark.line + 1}"
    return str(error).partition("\n")[0]


def _refuse_repeated_keys(text: str) -> None:
    """Raise `TextError` if a top-level key occurs twice.

    Helm uses only the last occurrence, so a second `config` would silently drop all handlers in the first.
    """
    document = yaml.compose(text, yaml.SafeLoader)
    seen = set()
    entries = document.value if isinstance(document, yaml.MappingNode) else ()
    for key, _ in entries:
        if key.value in seen:
            raise TextError(f"has `{key.value}` a second time, in line {key.start_mark.line + 1}", "merge the two")
        seen.add(key.value)


def contains_values(text: str, choice: Choice) -> bool:
    """Return True if the YAML text already has all of these values."""
    nodes = {key: _find_scalar_node(text, key) for key in choice}
    return all(node is not None and node.value == str(choice[key]) for key, node in nodes.items())


def _find_scalar_node(text: str, dotted_key: str) -> yaml.ScalarNode | None:
    node: yaml.Node | None = yaml.compose(text, yaml.SafeLoader)
    for part in dotted_key.split("."):
        node = _yaml_children_by_key(node).get(part)
    return node if isinstance(node, yaml.ScalarNode) else None


def _yaml_children_by_key(node: yaml.Node | None) -> Mapping[str, yaml.Node]:
    if isinstance(node, yaml.MappingNode):
        return {key.value: value for key, value in node.value}
    if isinstance(node, yaml.SequenceNode):
        return {str(position): value for position, value in enumerate(node.value)}
    return {}


# -- Editing -----------------------------------------------------------------------------------------------------------


def replace_values(text: str, choice: Choice) -> str:
    """Return the YAML text with these values replaced. Each key must already exist."""
    for key, value in choice.items():
        node = _find_scalar_node(text, key)
        assert node is not None, "the key must exist, because the caller has already read its old value"
        if "&" in text[node.start_mark.index : node.end_mark.index]:
            raise TextError(f"shares {key} through a YAML anchor", "change it there yourself")
        text = text[: node.start_mark.index] + _format_scalar(value) + text[node.end_mark.index :]
    return text


def append_config_table(text: str, name: str, table: Mapping[str, str]) -> str:
    """Append a TOML table to `config`."""
    node = _find_scalar_node(text, "config")
    if node is None or node.style != "|" or not node.value.strip():
        raise TextError("has no block that begins with `config: |`", f"add the table [{name}] to `config` yourself")
    end = node.end_mark.index
    lines = text[node.start_mark.index : end].splitlines()[1:]
    first = next(line for line in lines if line.strip())
    indent = first[: len(first) - len(first.lstrip())]
    added = textwrap.indent(tomlkit.dumps({name: table}), indent)
    before = text[:end].rstrip()
    return f"{before}\n\n{added}{text[end:]}"

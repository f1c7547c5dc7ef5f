"""Renders the Kubernetes manifests that the Helm chart does not create: the Secrets, and an example application."""

import base64
import json
from collections.abc import Mapping
from string import Template
from typing import Any

import yaml

from garbagetruck.cli.setup.kubernetes.options import Release
from garbagetruck.cli.setup.kubernetes.values import Values

_SECRETS_HEADER = """\
# Made by `garbagetruck init` from grants.toml, the tokens, tls/ and secrets/. Edit those, and run `init` again.
"""


def render_secrets(release: Release, secrets: Mapping[str, Mapping[str, bytes]]) -> str:
    """Render the Secrets as YAML. `secrets` maps each Secret's name to its files."""
    documents = [
        {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": name, "namespace": release.namespace},
            "data": {file: base64.b64encode(content).decode() for file, content in sorted(files.items())},
        }
        for name, files in secrets.items()
    ]
    return _SECRETS_HEADER + yaml.safe_dump_all(documents, sort_keys=False)


def render_example(template: str, release: Release, values: Values, mount: Mapping[str, Any]) -> str:
    """Render an example Deployment that has the same image, user and volume as the nodes.

    `mount` is the entry of the nodes' `volumeMounts` that contains their root.
    """
    volume = next(each for each in values.volumes if each.get("name") == mount["name"])
    security = values.pod_security_context
    fields = {
        "namespace": release.namespace,
        "image": values.image.reference,
        "pull_secrets": values.image.pull_secrets,
        "user": security.run_as_user,
        "group": security.run_as_group,
        "other_groups": sorted({security.fs_group} - {security.run_as_group, None}, key=str),
        "volume": {**volume, "name": "files"},
        "mount": {**mount, "name": "files"},
    }
    as_yaml = {name: json.dumps(value, ensure_ascii=False, default=str) for name, value in fields.items()}
    return Template(template).substitute(as_yaml, release=release.name)

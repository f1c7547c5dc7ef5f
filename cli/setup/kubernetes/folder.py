"""Generates the folder of `garbagetruck init --kubernetes` for a Helm release.

::

    FOLDER/
      values.yaml, grants.toml, NAME.token, secrets/, tls/      the source files, which the operator may edit
      chart/, secrets.yaml, example.yaml, operator.env          generated from the source files at each run
      written.json     the release, its cluster id, the options given, and the hash of each generated file

An option changes a value in values.yaml only if the operator has not edited that value. So repeating a command from the
shell's history never undoes an edit. See `operator_folder.py` for the other invariants.
"""

import datetime as dt
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any, override

from garbagetruck.base import reading
from garbagetruck.cli.arguments.lists import check_new_root
from garbagetruck.cli.exits import UsageError
from garbagetruck.cli.setup import choices, machine
from garbagetruck.cli.setup.kubernetes import manifests, node_config, values
from garbagetruck.cli.setup.kubernetes.options import Image, Release, User, parse_release
from garbagetruck.cli.setup.kubernetes.values import SECRETS_FOLDER, Choice, Values
from garbagetruck.cli.setup.operator_folder import (
    CERTIFICATE_DAYS,
    DATABASE_PASSWORD,
    GRANTS,
    OperatorFolder,
    SetupError,
)
from garbagetruck.cluster.access import issuing
from garbagetruck.cluster.config.tables import MEMBERS_MAX

VALUES = "values.yaml"
SECRETS = "secrets.yaml"
EXAMPLE = "example.yaml"
CHART = "chart"
RECORD_KEY = "kubernetes"
"""The key in written.json that names the Helm release.

The key is absent if the folder was generated for plain machines rather than for Kubernetes.
"""
CERTIFIED_PODS_MIN = 5
"""The minimum number of pods that get a certificate, so that the cluster can grow later without the CA's key."""
_CLIENTS = ("app", "monitor")
"""The grants whose tokens are used in Kubernetes. Each gets the Secret RELEASE-NAME."""
_GRANT_NAMES = ("admin", *_CLIENTS)
_SECRET_KEY = re.compile(r"[A-Za-z0-9._-]+")


class KubernetesFolder(OperatorFolder):
    """The folder that `init` generates for a Helm release: values, Secrets, the chart, and an example application."""

    release: Release
    cluster_id: str
    """The id of the cluster. Like `release`, it is set by `load_saved_state` or `prepare_new_cluster`."""

    def __init__(self, path: Path, templates: Path) -> None:
        super().__init__(path, templates)
        self.changes: list[str] = []
        """A message for the user about each option that changed values.yaml in this run."""
        self._choices: dict[str, Choice] = {}
        """The values that each command-line option last wrote into values.yaml, by flag."""

    @override
    def _state_to_save(self) -> dict[str, Any]:
        return {RECORD_KEY: self.release.path, "cluster_id": self.cluster_id, "options": self._choices}

    @override
    def _load_state(self, record: dict[str, Any]) -> None:
        self.release = parse_release(record[RECORD_KEY])
        self.cluster_id = record["cluster_id"]
        self._choices = {flag: {**choice} for flag, choice in record["options"].items()}

    @property
    def values(self) -> Values:
        with reading.convert_to_file_error(self.path / VALUES):
            return values.parse(self._read_text(VALUES))

    @property
    def has_example(self) -> bool:
        return self._has_file(EXAMPLE)

    # -- Sources -------------------------------------------------------------------------------------------------------

    def prepare_new_cluster(self, release: Release, image: Image, claim: str, user: User, root: str) -> None:
        """Prepare the source files of a new cluster in memory. `write_files` saves them."""
        check_new_root(root, "--root", f"name one folder, and add more roots in {VALUES}")
        self.release = release
        self._choices = values.values_set_by_options(image, claim, user)
        self.cluster_id = self._create_cluster_identity(release.name)
        self._append_to_source_file(
            VALUES, values.render_initial_values_yaml(self.cluster_id, image, claim, user, root)
        )
        proofs = {each: self._ensure_token(each) for each in _GRANT_NAMES}
        self._append_to_source_file(GRANTS, choices.render_kubernetes_grants_file(root, **proofs))

    def require_roots(self, roots: Sequence[str]) -> None:
        """Raise `UsageError` if one of these roots is not configured, because only the first run can set the root."""
        if missing := [each for each in roots if each not in self._configured_roots()]:
            check_new_root(missing[0], "--root", "name one folder")
            remedy = f"add it to a handler in {self.path / VALUES}, and to `cleanups` in {self.path / GRANTS}"
            raise UsageError(
                f"{missing[0]} is not a root of this cluster, and only the first `init` sets the root; {remedy}",
                "--root",
            )

    def apply_option(self, flag: str, choice: Choice) -> None:
        """Write the values of an option into values.yaml, unless the operator has edited them."""
        self._parse_node_config()  # this raises an error if values.yaml is invalid
        text = self._read_text(VALUES)
        before = self._choices.get(flag)
        where = f"{' or '.join(choice)} in {self.path / VALUES}"
        if values.contains_values(text, choice):
            return
        if choice == before:
            self.warnings.append(f"{flag} has no effect, because you have edited {where}")
        elif before is not None and values.contains_values(text, before):
            with reading.convert_to_file_error(self.path / VALUES):
                self._stage_source_file(VALUES, values.replace_values(text, choice).encode())
            self._choices[flag] = choice
            changes = [f"{key} from {before[key]} to {new}" for key, new in choice.items() if new != before[key]]
            self.changes.append(f"{flag} changes {', and '.join(changes)} in {self.path / VALUES}")
        else:
            raise UsageError(f"you have edited {where}; make the change there, and leave out this option", flag)

    def add_storage(self, dsn: str) -> None:
        storage = self._parse_node_config().get("storage")
        if storage is None:
            choices.check_new_database(dsn)
            table = {"kind": "postgres", "dsn": dsn, "password_file": f"{SECRETS_FOLDER}/{DATABASE_PASSWORD}"}
            with reading.convert_to_file_error(self.path / VALUES):
                self._stage_source_file(
                    VALUES, values.append_config_table(self._read_text(VALUES), "storage", table).encode()
                )
        elif not isinstance(storage, dict) or storage.get("dsn") != dsn:
            raise UsageError(
                "the cluster is already configured with a different storage for its backup; to use this database"
                f" instead, edit [storage] in {self.path / VALUES}",
                "--postgres",
            )

    def _parse_node_config(self) -> dict[str, Any]:
        text = self.values.config
        with reading.convert_to_file_error(f"`config` in {self.path / VALUES}"):
            return node_config.parse(text)

    def _configured_roots(self) -> list[str]:
        return node_config.parse_roots(self._parse_node_config())

    def _issue_certificates(self) -> list[str]:
        """Issue any missing certificates, and return the names of all certificates that the nodes need."""
        chosen = self.values
        names = []
        if not 1 <= chosen.replicas <= MEMBERS_MAX:
            raise SetupError(f"{self.path / VALUES} has {chosen.replicas} replicas; write 3 or 5")
        pod_count = max(chosen.replicas, CERTIFIED_PODS_MIN)
        if not chosen.tls.node_secret:
            for pod in self.release.pod_names(pod_count):
                self._ensure_node_certificate(self.cluster_id, pod)
                names.append(pod)
        if not chosen.tls.api_secret:
            name = f"api-{self.release.name}"
            hosts = self.release.host_names(pod_count, chosen.cluster_domain)
            self._ensure_api_certificate(name, hosts)
            self._add_missing_hosts(name, hosts)
            names.append(name)
        return names

    def _add_missing_hosts(self, name: str, hosts: list[str]) -> None:
        """Reissue the API certificate with the same key if it lacks a host name, as after `replicas` has changed."""
        file = f"tls/{name}.pem"
        if name in self._signed:
            return
        certificate = issuing.read_certificate(self.path / file)
        missing = issuing.hosts_missing_from_certificate(certificate, hosts)
        if not missing:
            return
        has_signing_key = self._has_file(f"tls/{issuing.API_AUTHORITY}.key")
        signer = self._load_ca(issuing.API_AUTHORITY) if has_signing_key else None
        if signer is not None and issuing.is_issued_by(certificate, signer.certificate):
            now = dt.datetime.now(dt.UTC)
            self._stage_source_file(
                file, issuing.reissue_with_hosts(signer, certificate, missing, now=now, days=CERTIFICATE_DAYS)
            )
        else:
            self.warnings.append(f"{self.path / file} lacks the name {missing[0]}, and `init` cannot sign it again")

    # -- Derived files -------------------------------------------------------------------------------------------------

    @override
    def _generate_files(self) -> Iterator[tuple[str, bytes]]:
        self._check_grants(_GRANT_NAMES)
        self._check_values()
        node_config.validate_settings(self._parse_node_config(), self.values, self.path / VALUES)
        self._warn_of_missing_files()
        self._warn_of_risky_values()
        yield SECRETS, manifests.render_secrets(self.release, self._build_kubernetes_secrets()).encode()
        if mount := self._mount_of_default_root():
            template = (self._templates / "application/example.yaml.in").read_text(encoding="utf-8")
            yield EXAMPLE, manifests.render_example(template, self.release, self.values, mount).encode()
        if self._has_file("admin.token"):
            authority = str(self.path.absolute() / "tls/api-ca.pem")
            variables = machine.render_env_file(
                ["localhost"], authority, self._read_token("admin"), namespace="", export=True
            )
            yield "operator.env", variables.encode()
        chart = self._templates / "helm"
        for file in (*chart.glob("[!_.]*.*"), *chart.glob("templates/[!.]*")):
            yield f"{CHART}/{file.relative_to(chart).as_posix()}", file.read_bytes()

    def _check_values(self) -> None:
        if self.values.cluster_id != self.cluster_id:
            remedy = f'write `clusterId: "{self.cluster_id}"` again, or name a new folder for another cluster'
            raise SetupError(f"the cluster's id in {self.path / VALUES} cannot change; {remedy}")
        defaults = (self._templates / "helm/values.yaml").read_text(encoding="utf-8")
        with reading.convert_to_file_error(self.path / VALUES):
            values.check_against_chart(self._read_text(VALUES), defaults)

    def _build_kubernetes_secrets(self) -> dict[str, dict[str, bytes]]:
        """Return the files of the Secrets of the nodes, the applications and Prometheus, keyed by the Secret's name."""
        nodes = {GRANTS: self._read_bytes(GRANTS), "ca.pem": self._read_bytes("tls/ca.pem")}
        for name in self._issue_certificates():
            nodes |= {file: self._read_bytes(f"tls/{file}") for file in (f"{name}.pem", f"{name}.key")}
        for name, content in self._read_secrets(taken_names=nodes).items():
            if not _SECRET_KEY.fullmatch(name):
                remedy = "use only letters, digits, dots, dashes and underscores in its name"
                raise SetupError(f"{self.path / 'secrets' / name} cannot be part of a Secret; {remedy}")
            nodes[name] = content
        secrets = {self.values.secret or self.release.name: nodes}
        for client in _CLIENTS:
            secret = f"{self.release.name}-{client}"
            token = f"{client}.token"
            if secret in secrets:
                raise SetupError(
                    f"{self.path / VALUES} has `secret: {secret}`, but that name is reserved for the Secret with"
                    f" {token}; set `secret` to another name"
                )
            if self._has_file(token):
                secrets[secret] = {token: self._read_bytes(token), "api-ca.pem": self._read_bytes("tls/api-ca.pem")}
        return secrets

    def _warn_of_missing_files(self) -> None:
        for root in self._configured_roots():
            if self._find_mount(root) is None:
                self.warnings.append(f"the root {root} is in none of the `volumeMounts` in {self.path / VALUES}")
        for name in node_config.find_secret_file_names(self.values.config):
            is_ours = name == GRANTS or self._has_file(f"tls/{name}")
            if not is_ours and not self._has_file(f"secrets/{name}"):
                remedy = f"save it as {self.path / 'secrets' / name}, and run `init` again"
                self.warnings.append(f"the nodes need {SECRETS_FOLDER}/{name}; {remedy}")

    def _warn_of_risky_values(self) -> None:
        chosen = self.values
        file = self.path / VALUES
        if chosen.found:
            self.warnings.append(
                f"{file} has `found: true`, which would create an empty cluster if you ever had to rebuild Kubernetes"
                " or the namespace; remove it once all pods are ready"
            )
        if chosen.monitoring.pod_monitor and not self._has_file("monitor.token"):
            self.warnings.append(
                f'Prometheus cannot read the metrics without {self.path / "monitor.token"}; see "Monitor" in'
                " `garbagetruck docs deploy/helm`"
            )
        has_sidecar = any(each.is_sidecar for each in chosen.extra_containers)
        if chosen.extra_containers and not has_sidecar and node_config.is_backup_local(self._parse_node_config()):
            self.warnings.append(
                "a restore could not reach the database, because its proxy would not run yet; add"
                f" `restartPolicy: Always` to the proxy in `extraContainers` of {file}"
            )

    def _mount_of_default_root(self) -> Mapping[str, Any] | None:
        root = node_config.default_root(self._parse_node_config())
        return None if root is None else self._find_mount(root)

    def _find_mount(self, root: str) -> Mapping[str, Any] | None:
        """Return the innermost entry of `volumeMounts` that contains this root, or None if there is none."""
        chosen = self.values
        volumes = [each["name"] for each in chosen.volumes if "name" in each]
        mounts = {str(each.get("mountPath")): each for each in chosen.volume_mounts if each.get("name") in volumes}
        holding = [path for path in mounts if PurePosixPath(root).is_relative_to(path)]
        return mounts[max(holding, key=len)] if holding else None

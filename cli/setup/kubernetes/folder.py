"""The operator's folder for a Helm release.

::

    FOLDER/
      values.yaml, grants.toml, NAME.token, secrets/, tls/      the sources, which belong to the operator
      chart/, secrets.yaml, example.yaml, operator.env          derived from the sources at each run
      written.json     the release, its cluster, the given options, and the digest of each derived file

An option changes a value in values.yaml only while that is still what an option has written. So a command from the
shell's history never undoes an edit. `operator_folder.py` has the other invariants.
"""

import datetime as dt
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any

from typing_extensions import override

from garbagetruck.base import reading
from garbagetruck.cli.arguments.lists import check_new_root
from garbagetruck.cli.exits import UsageError
from garbagetruck.cli.setup import choices, machine
from garbagetruck.cli.setup.kubernetes import manifests, node_config, values
from garbagetruck.cli.setup.kubernetes.options import Image, Release, User, release_of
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
"""Only the record of a Helm release has this key."""
CERTIFIED_PODS_MIN = 5
"""So many pods get a certificate from the start, so that the cluster can grow without the authorities' keys."""
_SECRET_KEY = re.compile(r"[A-Za-z0-9._-]+")


class KubernetesFolder(OperatorFolder):
    """The values, Secrets and chart of one release, and an example application."""

    release: Release
    cluster_id: str
    """Both are set by `open` or `create`."""

    def __init__(self, path: Path, templates: Path) -> None:
        super().__init__(path, templates)
        self.changes: list[str] = []
        """A sentence for each option that has changed values.yaml."""
        self._choices: dict[str, Choice] = {}
        """What each option has last written into values.yaml."""

    @override
    def _remembered(self) -> dict[str, Any]:
        return {RECORD_KEY: self.release.path, "cluster_id": self.cluster_id, "options": self._choices}

    @override
    def _recall(self, record: dict[str, Any]) -> None:
        self.release = release_of(record[RECORD_KEY])
        self.cluster_id = record["cluster_id"]
        self._choices = {flag: {**choice} for flag, choice in record["options"].items()}

    @property
    def values(self) -> Values:
        with reading.blaming(self.path / VALUES):
            return values.parse(self._text(VALUES))

    @property
    def has_example(self) -> bool:
        return self._has(EXAMPLE)

    # -- Sources -------------------------------------------------------------------------------------------------------

    def create(self, release: Release, image: Image, claim: str, user: User, root: str) -> None:
        """Plan the sources of a new cluster."""
        check_new_root(root, "--root", f"name one folder, and add more roots in {VALUES}")
        self.release = release
        self._choices = values.choices_of(image, claim, user)
        self.cluster_id = self._begin_cluster(release.name)
        self._append(VALUES, values.first_text(self.cluster_id, image, claim, user, root))
        self._append(GRANTS, choices.kubernetes_grants(root, self._new_token("admin"), self._new_token("app")))

    def require_roots(self, roots: Sequence[str]) -> None:
        if missing := [each for each in roots if each not in self._roots()]:
            check_new_root(missing[0], "--root", "name one folder")
            remedy = f"add it to a handler in {self.path / VALUES}, and to `cleanups` in {self.path / GRANTS}"
            raise UsageError(f"only the first `init` sets the root, and {missing[0]} is not one; {remedy}", "--root")

    def choose(self, flag: str, choice: Choice) -> None:
        """Write the values of an option into values.yaml, unless the operator has edited them."""
        self._config()  # refuses a file that cannot be read
        text = self._text(VALUES)
        before = self._choices.get(flag)
        where = f"{' or '.join(choice)} in {self.path / VALUES}"
        if values.has_choice(text, choice):
            return
        if choice == before:
            self.warnings.append(f"{flag} has no effect, because you have edited {where}")
        elif before is not None and values.has_choice(text, before):
            with reading.blaming(self.path / VALUES):
                self._put(VALUES, values.with_choice(text, choice).encode())
            self._choices[flag] = choice
            changes = [f"{key} from {before[key]} to {new}" for key, new in choice.items() if new != before[key]]
            self.changes.append(f"{flag} changes {', and '.join(changes)} in {self.path / VALUES}")
        else:
            raise UsageError(f"you have edited {where}; make the change there, and leave out this option", flag)

    def add_storage(self, dsn: str) -> None:
        storage = self._config().get("storage")
        if storage is None:
            table = {"kind": "postgres", "dsn": dsn, "password_file": f"{SECRETS_FOLDER}/{DATABASE_PASSWORD}"}
            with reading.blaming(self.path / VALUES):
                self._put(VALUES, values.with_table(self._text(VALUES), "storage", table).encode())
        elif not isinstance(storage, dict) or storage.get("dsn") != dsn:
            raise UsageError(f"the cluster has another storage; change it in {self.path / VALUES}", "--postgres")

    def _config(self) -> dict[str, Any]:
        text = self.values.config
        with reading.blaming(f"`config` in {self.path / VALUES}"):
            return node_config.parse(text)

    def _roots(self) -> list[str]:
        return node_config.roots_of(self._config())

    def _issue_certificates(self) -> list[str]:
        """Make the certificates that are missing, and return the names of those that the nodes need."""
        chosen = self.values
        names = []
        if not 1 <= chosen.replicas <= MEMBERS_MAX:
            raise SetupError(f"{self.path / VALUES} has {chosen.replicas} replicas; write 3 or 5")
        pod_count = max(chosen.replicas, CERTIFIED_PODS_MIN)
        if not chosen.tls.node_secret:
            for pod in self.release.pods(pod_count):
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
        """Sign the API's certificate again if `clusterDomain` or `replicas` has changed. Its key stays."""
        file = f"tls/{name}.pem"
        if name in self._signed:
            return
        certificate = issuing.read_certificate(self.path / file)
        missing = issuing.missing_hosts(certificate, hosts)
        if not missing:
            return
        has_signing_key = self._has(f"tls/{issuing.API_AUTHORITY}.key")
        signer = self._authority(issuing.API_AUTHORITY) if has_signing_key else None
        if signer is not None and issuing.is_issued_by(certificate, signer.certificate):
            now = dt.datetime.now(dt.UTC)
            self._put(file, issuing.with_hosts(signer, certificate, missing, now=now, days=CERTIFICATE_DAYS))
        else:
            self.warnings.append(f"{self.path / file} lacks the name {missing[0]}, and `init` cannot sign it again")

    # -- Derived files -------------------------------------------------------------------------------------------------

    @override
    def _derived(self) -> Iterator[tuple[str, bytes]]:
        self._check_grants(("admin", "app"))
        self._check_values()
        node_config.check(self._config(), self.values, self.path / VALUES)
        self._warn_of_missing_files()
        yield SECRETS, manifests.secrets_text(self.release, self._kubernetes_secrets()).encode()
        if mount := self._mount_of_default_root():
            template = (self._templates / "application/example.yaml.in").read_text(encoding="utf-8")
            yield EXAMPLE, manifests.example_text(template, self.release, self.values, mount).encode()
        if self._has("admin.token"):
            authority = str(self.path.absolute() / "tls/api-ca.pem")
            variables = machine.variables(["localhost"], authority, self._token("admin"), namespace="", export=True)
            yield "operator.env", variables.encode()
        chart = self._templates / "helm"
        for file in (*chart.glob("[!_.]*.*"), *chart.glob("templates/[!.]*")):
            yield f"{CHART}/{file.relative_to(chart).as_posix()}", file.read_bytes()

    def _check_values(self) -> None:
        if self.values.cluster_id != self.cluster_id:
            remedy = f'write `clusterId: "{self.cluster_id}"` again, or name a new folder for another cluster'
            raise SetupError(f"the cluster's id in {self.path / VALUES} cannot change; {remedy}")
        defaults = (self._templates / "helm/values.yaml").read_text(encoding="utf-8")
        with reading.blaming(self.path / VALUES):
            values.check_against_chart(self._text(VALUES), defaults)

    def _kubernetes_secrets(self) -> dict[str, dict[str, bytes]]:
        """The files of the nodes' Secret and of the applications', by the Secret's name."""
        nodes = {GRANTS: self._bytes(GRANTS), "ca.pem": self._bytes("tls/ca.pem")}
        for name in self._issue_certificates():
            nodes |= {file: self._bytes(f"tls/{file}") for file in (f"{name}.pem", f"{name}.key")}
        for name, content in self._secrets(taken_names=nodes).items():
            if not _SECRET_KEY.fullmatch(name):
                remedy = "use only letters, digits, dots, dashes and underscores in its name"
                raise SetupError(f"{self.path / 'secrets' / name} cannot be part of a Secret; {remedy}")
            nodes[name] = content
        secrets = {self.values.secret or self.release.name: nodes}
        application = f"{self.release.name}-app"
        if application in secrets:
            raise SetupError(f"{self.path / VALUES} has `secret: {application}`, the applications' Secret; rename it")
        if self._has("app.token"):
            secrets[application] = {"app.token": self._bytes("app.token"), "api-ca.pem": self._bytes("tls/api-ca.pem")}
        return secrets

    def _warn_of_missing_files(self) -> None:
        for root in self._roots():
            if self._mount_of(root) is None:
                self.warnings.append(f"the root {root} is in none of the `volumeMounts` in {self.path / VALUES}")
        for name in node_config.secret_files(self.values.config):
            is_ours = name == GRANTS or self._has(f"tls/{name}")
            if not is_ours and not self._has(f"secrets/{name}"):
                remedy = f"save it as {self.path / 'secrets' / name}, and run `init` again"
                self.warnings.append(f"the nodes need {SECRETS_FOLDER}/{name}; {remedy}")

    def _mount_of_default_root(self) -> Mapping[str, Any] | None:
        root = node_config.default_root(self._config())
        return None if root is None else self._mount_of(root)

    def _mount_of(self, root: str) -> Mapping[str, Any] | None:
        """The entry of `volumeMounts` that holds this root."""
        chosen = self.values
        volumes = [each["name"] for each in chosen.volumes if "name" in each]
        mounts = {str(each.get("mountPath")): each for each in chosen.volume_mounts if each.get("name") in volumes}
        holding = [path for path in mounts if PurePosixPath(root).is_relative_to(path)]
        return mounts[max(holding, key=len)] if holding else None

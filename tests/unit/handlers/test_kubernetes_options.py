"""Options and targets of the `kubernetes` handler."""

import sys

import pytest

from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.interface import InvalidParametersError
from garbagetruck.cluster.handlers.kubernetes import make_kubernetes_handler_factory
from garbagetruck.cluster.handlers.settings import HandlerSettingsError

CLUSTER = "5f0c2a6e-1b7d-4c39-9e84-3d2f6a1c8b70"
OPTIONS = {
    "cluster": CLUSTER,
    "kinds": ["jobs.batch", "namespaces", "policies.example.com", "services", "services.example.com"],
    "namespaces": ["batch", "preview-*"],
    "label": "example.com/cleanup=yes",
    "kubeconfig": "/etc/garbagetruck/kubeconfig",
    "context": "tests",
}
ACCOUNT = {"kubeconfig": "", "context": "", "service_account": "/run/account"}
JOB = {"kind": "Job", "namespace": "batch", "name": "a"}


def target(parameters, name="kube", **options):
    return make_kubernetes_handler_factory(run_directly)(OPTIONS | options, name).canonical_target(parameters)


@pytest.mark.parametrize(
    ("kind", "spellings"),
    [
        ("jobs.batch", ["Job", "job", "jobs", "Job.batch", "jobs.batch"]),
        ("policies.example.com", ["Policy", "policies"]),
        ("services", ["services"]),
        ("services.example.com", ["Service.example.com"]),
    ],
)
def test_every_spelling_of_a_kind_gives_one_target(kind, spellings):
    assert {target(JOB | {"kind": each}) for each in spellings} == {f"kubernetes:/{CLUSTER}/batch/{kind}/a"}


def test_target_depends_on_cluster_not_handler():
    assert target({"kind": "Job", "name": "a", "uid": CLUSTER}, "other", namespaces=["batch"]) == target(JOB)
    assert target(JOB, cluster="staging", verify_cluster=False) != target(JOB)


def test_a_namespace_contains_its_objects():
    outer = target({"kind": "Namespace", "name": "preview-4"})
    assert target(JOB | {"namespace": "preview-4"}).startswith(f"{outer}/")
    assert not target(JOB | {"namespace": "preview-42"}).startswith(f"{outer}/")


@pytest.mark.parametrize(
    ("parameters", "at_fault"),
    [
        *((JOB | {"kind": each}, "kind") for each in ("", "Secret", "Service", "jobs.example.com", "jobs/status")),
        *((JOB | {"name": each}, "name") for each in ("", "..", "a/b", "A", "a?b", "a%2Fb", "a\n", "a" * 254)),
        *((JOB | {"namespace": each}, "namespace") for each in ("", "batch2", "preview-", "preview-*", "preview-a/b")),
        ({"kind": "Job", "name": "a"}, "namespace"),
        ({"kind": "Namespace", "name": "kube-system"}, "name"),
        ({"kind": "Namespace", "name": "preview-1", "namespace": "batch"}, "namespace"),
        (JOB | {"uid": ""}, "uid"),
        (JOB | {"label": "a=b"}, "label"),
    ],
)
def test_bad_parameters_are_refused(parameters, at_fault):
    with pytest.raises(InvalidParametersError) as caught:
        target(parameters)
    assert caught.value.parameter == at_fault


@pytest.mark.parametrize(
    ("options", "at_fault"),
    [
        ({"cluster": ""}, "cluster"),
        ({"cluster": "production"}, "cluster"),
        ({"cluster": "a/b", "verify_cluster": False}, "cluster"),
        *(({"kinds": each}, "kinds") for each in ([], ["Job"], ["*"], ["pods/log"], ["events.events.k8s.io"])),
        *(({"namespaces": each}, "namespaces") for each in ([], [""], ["*-preview"], ["a**"])),
        *(({"label": each}, "label") for each in ("", "cleanup", "a=", "a=b,c=d")),
        ({"context": ""}, ""),
        ({"kubeconfig": "", "context": ""}, ""),
        ({"server": "https://kubernetes.example.com"}, ""),
        ({"kubeconfig": "~/.kube/config"}, "kubeconfig"),
        (ACCOUNT | {"server": "http://kubernetes.example.com"}, "server"),
        (ACCOUNT | {"server": "https://me:hush@kubernetes.example.com"}, "server"),
    ],
)
def test_bad_options_are_refused(options, at_fault):
    with pytest.raises(HandlerSettingsError) as caught:
        target(JOB, **options)
    assert caught.value.option == at_fault
    assert "hush" not in str(caught.value)


def test_a_missing_extra_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "lightkube", None)
    with pytest.raises(HandlerSettingsError, match=r"pip install '\.\[kubernetes\]"):
        target(JOB)

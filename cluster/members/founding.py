"""The settings that a new cluster begins with. They follow `CreateCluster` in the first leader's first batch.

Invariant: they never change a cluster that is in use. A leader that has not replayed its log yet proposes the founding
again, so the machine must refuse the repetition. It does, because the operation is for the first revision of its
namespace, and dates from cluster time 0.
"""

from garbagetruck.cluster.config.settings import ClusterSection
from garbagetruck.cluster.machine.model import DEFAULT_NAMESPACE, BrakeSettings, CleanupSettings, NamespaceLimits
from garbagetruck.cluster.machine.namespaces import DEFAULT_CLEANUP
from garbagetruck.cluster.machine.operations import SetNamespace


def first_settings(cluster: ClusterSection) -> tuple[SetNamespace, ...]:
    if cluster.initial_grace_ms_min == DEFAULT_CLEANUP.grace_ms_min:
        return ()
    # The machine gives the default of new clusters only to a namespace that nobody has changed.
    cleanup = CleanupSettings(grace_ms_min=cluster.initial_grace_ms_min, attempts_max=DEFAULT_CLEANUP.attempts_max)
    operation = SetNamespace(
        entered_ms=0,
        namespace=DEFAULT_NAMESPACE,
        request_id="",
        actor="cluster.initial_grace_min",
        limits=NamespaceLimits(),
        cleanup=cleanup,
        brake=BrakeSettings(),
        revision=1,
        given=("cleanup.grace_ms_min", "cleanup.attempts_max"),
    )
    return (operation,)

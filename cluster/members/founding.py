"""The initial settings of a new cluster, which the first leader proposes in its first batch, after `CreateCluster`.

Invariant: these operations never change a cluster that is already in use. A leader that has not replayed its log yet
proposes them again, so the state machine must refuse the repetition. To ensure that, each operation is dated so early
that it is too old as soon as cluster time has passed 0. It is also valid only for a namespace that was never changed.
"""

from garbagetruck.cluster.config.settings import ClusterSection
from garbagetruck.cluster.machine.namespaces import DEFAULT_CLEANUP
from garbagetruck.cluster.machine.records import (
    DEFAULT_NAMESPACE,
    Bounds,
    BrakeSettings,
    CleanupSettings,
    NamespaceLimits,
)
from garbagetruck.cluster.machine.records.operations import SetNamespace


def build_initial_settings(cluster: ClusterSection) -> tuple[SetNamespace, ...]:
    """Return the operations that apply the setting `cluster.initial_grace_min` to the default namespace.

    There are none if the state machine begins with that grace anyway.
    """
    if cluster.initial_grace_ms_min == DEFAULT_CLEANUP.grace_ms_min:
        return ()
    # The state machine applies its defaults for new clusters only to a namespace that was never changed. This
    # operation changes the namespace, so it has to set the default `attempts_max` itself.
    cleanup = CleanupSettings(grace_ms_min=cluster.initial_grace_ms_min, attempts_max=DEFAULT_CLEANUP.attempts_max)
    operation = SetNamespace(
        entered_ms=-Bounds().request_age_ms_max,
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

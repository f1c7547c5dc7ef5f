"""The `kubernetes` handler: deletes labelled objects and namespaces through a cluster's API server."""

from collections.abc import Callable, Mapping

from garbagetruck.cluster.cleanup.handler import Handler
from garbagetruck.cluster.cleanup.handlers import require_extra
from garbagetruck.cluster.cleanup.handlers.kubernetes.options import read_kubernetes_options
from garbagetruck.cluster.cleanup.running import RunBlocking


def kubernetes_handlers(run_blocking: RunBlocking) -> Callable[[Mapping[str, object], str], Handler]:
    """The factory, which imports the extra only when it is needed. It raises `HandlerSettingsError`."""

    def make(options: Mapping[str, object], name: str) -> Handler:
        require_extra(name, "lightkube", "kubernetes")
        from garbagetruck.cluster.cleanup.handlers.kubernetes.handler import KubernetesHandler

        return KubernetesHandler(read_kubernetes_options(name, options), run_blocking)

    return make

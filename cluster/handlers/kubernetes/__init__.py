"""The `kubernetes` handler, which deletes labelled objects and namespaces through the Kubernetes API."""

from collections.abc import Callable, Mapping

from garbagetruck.cluster.handlers import require_extra
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.interface import Handler
from garbagetruck.cluster.handlers.kubernetes.handler import KubernetesHandler
from garbagetruck.cluster.handlers.kubernetes.options import read_kubernetes_options


def make_kubernetes_handler_factory(run_blocking: RunBlocking) -> Callable[[Mapping[str, object], str], Handler]:
    """Return the factory for `kubernetes` handlers, which raises `HandlerSettingsError` for invalid options."""

    def create_handler(options: Mapping[str, object], name: str) -> Handler:
        require_extra(name, "lightkube", "kubernetes")
        return KubernetesHandler(read_kubernetes_options(name, options), run_blocking)

    return create_handler

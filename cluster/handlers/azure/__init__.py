"""The `azure` handler, which deletes blobs and whole prefixes in Azure Blob Storage."""

from collections.abc import Mapping

from garbagetruck.cluster.handlers import require_extra
from garbagetruck.cluster.handlers.azure.options import read_azure_options
from garbagetruck.cluster.handlers.interface import Handler
lazy from garbagetruck.cluster.handlers.azure.handler import AzureHandler


def create_handler(options: Mapping[str, object], name: str) -> Handler:
    """Create an `azure` handler from its options. Raise `HandlerSettingsError` if they are invalid."""
    require_extra(name, "azure.storage.blob", "azure")
    account, containers = read_azure_options(name, options)
    if account.uses_ambient_credentials:
        require_extra(name, "azure.identity", "azure")
    return AzureHandler(name, account, containers)

"""Explains an incomplete or mixed installation. Importing this module runs the check, and installs the import hook."""

import os
import sys

PACKAGE = "garbagetruck."


class MissingParts:
    """An import finder that raises a helpful error for the packages that a client-only installation lacks.

    It comes last in `sys.meta_path`, so Python calls it only for modules that are not installed.
    """

    def find_spec(self, path: str, *_: object) -> None:
        if path in {PACKAGE + each for each in ("chaos", "cli", "cluster", "storage", "survey", "testing")}:
            raise ModuleNotFoundError(f"{path} is not part of garbagetruck-client; install garbagetruck-cluster")


def _find_installed_versions(distributions: list[str], prefix: str) -> set[str]:
    return {each.removeprefix(prefix) for each in distributions if each.startswith(prefix)}


def refuse_mixed_versions() -> None:
    """Raise `ImportError` if garbagetruck-client and garbagetruck-cluster are installed in different versions.

    Their versions must match, because the two distributions overwrite each other's files. The versions are found by
    listing the installation folder, because `importlib.metadata` is slow to import.
    """
    try:
        found = os.listdir(__file__.rpartition("garbagetruck")[0])  # noqa: PTH208  # `pathlib` is slow to import
    except OSError:  # the package is imported from an archive, such as a zip file
        return
    names = [each.removesuffix(".dist-info") for each in found if each.endswith(".dist-info")]
    client = _find_installed_versions(names, "garbagetruck_client-")
    cluster = _find_installed_versions(names, "garbagetruck_cluster-")
    if client and cluster and client.isdisjoint(cluster):
        raise ImportError(
            f"garbagetruck-client {max(client)} and garbagetruck-cluster {max(cluster)} overwrite each other; "
            "install the same version of both, or uninstall both and install one"
        )


refuse_mixed_versions()
sys.meta_path.append(MissingParts())

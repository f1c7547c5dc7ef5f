"""The files by which a node knows that `up` has laid out its folders. `cluster/local/layout.py` writes them."""

from collections.abc import Mapping
from pathlib import Path

from garbagetruck.base.reading import FileError, read_toml

CLUSTER_FILE = "cluster.toml"
FILES_FOLDER = "files"
_TYPES: Mapping[str, type] = frozendict(id=str, nodes=int, served=bool)


def is_cluster_file_of_up(content: Mapping[str, object]) -> bool:
    return {name: type(value) for name, value in content.items()} == _TYPES


def find_root_of_up(data_dir: Path) -> str | None:
    """Return the root that `up` has made for the node with this data folder, or None if `up` did not make the node."""
    try:
        content = read_toml(data_dir.parent / CLUSTER_FILE)
    except FileError:
        return None
    return str(data_dir.parent / FILES_FOLDER) if is_cluster_file_of_up(content) else None

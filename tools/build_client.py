"""The build hook of client/pyproject.toml. It names the files of the light distribution, and their places in it.

Hatchling's setting `sources` could move the client's modules to `garbagetruck/client`, but would move all others, too.
"""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SHARED = ("__init__.py", "base", "installation.py", "py.typed")


class ClientFiles(BuildHookInterface):  # type: ignore[type-arg]  # its parameters differ between versions
    def initialize(self, _version: str, build_data: dict[str, Any]) -> None:  # type: ignore[explicit-override]
        client = Path(self.root)
        modules = [*client.glob("*.py"), *(each.parent for each in client.glob("*/__init__.py"))]
        places = {each: f"client/{each.name}" for each in modules}
        places |= {client.parent / "garbagetruck" / name: name for name in SHARED}
        places[client.parent / "proto/garbagetruck/v1"] = "v1"
        build_data["force_include"] |= {str(path): f"garbagetruck/{place}" for path, place in places.items()}

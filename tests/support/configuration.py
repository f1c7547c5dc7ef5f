"""The smallest configuration of a node, and functions that load a configuration from text."""

from collections.abc import Mapping
from pathlib import Path

import pytest

from garbagetruck.cluster.config.checks import SettingsError
from garbagetruck.cluster.config.loading import LoadedSettings, load_settings

MINIMAL = """
[cluster]
id = "tests"
[[cluster.members]]
id = "n1"
api = "127.0.0.1:7101"
http = "127.0.0.1:7201"
raft = "127.0.0.1:7301"
peer = "127.0.0.1:7501"
[node]
id = "n1"
data_dir = "data"
"""


def load(
    folder: Path, text: str, environment: Mapping[str, str] | None = None, flags: Mapping[str, str] | None = None
) -> LoadedSettings:
    file = folder / "node.toml"
    file.write_text(text)
    return load_settings(file, environment or {}, flags)


def problems(
    folder: Path, text: str, environment: Mapping[str, str] | None = None, flags: Mapping[str, str] | None = None
) -> dict[str, str]:
    with pytest.raises(SettingsError) as caught:
        load(folder, text, environment, flags)
    return {each.key: f"{each.problem}; {each.remedy}" for each in caught.value.problems}

"""An extra is needed only by the feature that uses it."""

import subprocess
import sys

import pytest


@pytest.mark.long
def test_node_and_cli_import_without_extras() -> None:
    script = (
        "import sys; sys.modules.update(dict.fromkeys(['asyncpg', 'botocore', 'cryptography']))\n"
        "import garbagetruck.cli.app, garbagetruck.cluster.node.compose, garbagetruck.cluster.node.lifecycle\n"
        "import garbagetruck.cluster.node.preflight, garbagetruck.cluster.local.supervisor\n"
        "import garbagetruck.cluster.backup.recovery.restore, garbagetruck.cluster.backup.recovery.snapshots\n"
    )
    subprocess.run([sys.executable, "-c", script], check=True)

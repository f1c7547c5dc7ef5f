"""An extra is needed only by the feature that uses it."""

import subprocess
import sys


def test_a_node_and_the_command_line_import_without_any_extra() -> None:
    script = (
        "import sys; sys.modules.update(dict.fromkeys(['asyncpg', 'aiobotocore', 'botocore', 'cryptography']))\n"
        "import garbagetruck.cli.app, garbagetruck.cluster.node.compose, garbagetruck.cluster.node.lifecycle\n"
        "import garbagetruck.cluster.node.preflight, garbagetruck.cluster.local.supervisor\n"
        "import garbagetruck.cluster.backup.recovery.restore, garbagetruck.cluster.backup.recovery.snapshots\n"
    )
    subprocess.run([sys.executable, "-c", script], check=True)

"""What is an extra is not needed by nodes that do without its handler."""

import subprocess
import sys


def test_registry_builds_without_optional_extras() -> None:
    script = (
        "import sys; sys.modules.update(dict.fromkeys(['asyncpg', 'botocore', 'lightkube', 'httpx2']))\n"
        "from garbagetruck.cluster.cleanup.registry import build_registry\n"
        "from garbagetruck.cluster.handlers.blocking import run_directly\n"
        "from garbagetruck.cluster.handlers.settings import HandlerSettings\n"
        "settings = HandlerSettings(name='file', kind='file', options={'roots': ['/srv/files']})\n"
        "build_registry([settings], run_blocking=run_directly)\n"
    )
    subprocess.run([sys.executable, "-c", script], check=True)

"""What is an extra is not needed by nodes that do without its handler."""

import subprocess
import sys


def test_registry_imports_no_optional_extra() -> None:
    script = (
        "import sys\n"
        "import garbagetruck.cluster.handlers.azure.handler, garbagetruck.cluster.handlers.s3.handler\n"
        "from garbagetruck.cluster.cleanup.registry import build_registry\n"
        "from garbagetruck.cluster.handlers.blocking import run_directly\n"
        "from garbagetruck.cluster.handlers.settings import HandlerSettings\n"
        "settings = HandlerSettings(name='file', kind='file', options={'roots': ['/srv/files']})\n"
        "build_registry([settings], run_blocking=run_directly)\n"
        "assert not {'asyncpg', 'azure', 'botocore', 'lightkube', 'httpx2'} & sys.modules.keys()\n"
    )
    subprocess.run([sys.executable, "-c", script], check=True)

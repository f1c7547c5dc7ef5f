"""Keeps the AWS libraries of a test away from the machine's own account, and from every host but loopback."""

import os

from tests.integration.cleanup.s3_server import ACCESS_KEY_ID, SECRET_ACCESS_KEY
from tests.integration.ports import reserved_port


def use_test_account(monkeypatch, folder):
    """Also for child processes. Without an endpoint of its own, a request goes to a closed port."""
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    variables = {
        "AWS_ACCESS_KEY_ID": ACCESS_KEY_ID,
        "AWS_SECRET_ACCESS_KEY": SECRET_ACCESS_KEY,
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{reserved_port()}",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": str(folder / "aws-config"),
        "AWS_SHARED_CREDENTIALS_FILE": str(folder / "aws-credentials"),
        "BOTO_CONFIG": str(folder / "boto-config"),
        "AWS_MAX_ATTEMPTS": "1",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

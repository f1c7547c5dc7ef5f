"""RQ's settings. Its workers import them before they fork a process for each job."""

import os

from tests.hosts.apps import jobs

REDIS_URL = os.environ["REDIS_URL"]
jobs.prepare()

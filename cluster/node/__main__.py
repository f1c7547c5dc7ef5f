"""Runs one node: `python -m garbagetruck.cluster.node --config FILE [--bootstrap | --join]`.

This is equivalent to `garbagetruck serve`, but avoids importing the command-line tool. It is meant for supervisors that
start many processes.
"""

import argparse
import os
import sys
from pathlib import Path

from garbagetruck.base.forking import turn_fork_handlers_off

if __name__ == "__main__":
    turn_fork_handlers_off()  # this must run before the imports below load gRPC

from garbagetruck.cluster.config.checks import SettingsError
from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.node.lifecycle import EXIT_REFUSED, serve
from garbagetruck.cluster.node.world import SYSTEM_CLOCKS, Clocks
from garbagetruck.cluster.raft.disk import REAL_DISK, Disk


def main(disk: Disk = REAL_DISK, clocks: Clocks = SYSTEM_CLOCKS) -> int:
    """Run a node. Return an exit code if it cannot start. `disk` and `clocks` can be replaced to inject faults."""
    parser = argparse.ArgumentParser(prog="garbagetruck.cluster.node", description="Run one node of a cluster.")
    parser.add_argument("--config", type=Path, required=True, help="TOML file; see docs/reference/configuration.md")
    begin = parser.add_mutually_exclusive_group()
    begin.add_argument("--bootstrap", action="store_true", help="start a new cluster; the data folder must be empty")
    begin.add_argument("--join", action="store_true", help="join an existing cluster, if the data folder is empty")
    arguments = parser.parse_args()
    try:
        loaded = load_settings(arguments.config, os.environ)
    except SettingsError as error:
        print(error, file=sys.stderr)  # noqa: T201 - logging cannot be set up without valid settings
        return EXIT_REFUSED
    return serve(
        loaded, bootstrap=arguments.bootstrap, join=arguments.join, environ=os.environ, disk=disk, clocks=clocks
    )


if __name__ == "__main__":
    sys.exit(main())

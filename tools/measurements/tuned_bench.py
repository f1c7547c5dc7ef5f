"""`garbagetruck bench` with other values for sizes that have no flag: tuned_bench [MODULE.NAME=JSON]... bench FLAGS."""

import json
import sys
from importlib import import_module

from garbagetruck.base.forking import turn_fork_handlers_off
from garbagetruck.cli.main import main

if __name__ == "__main__":
    turn_fork_handlers_off()  # `main` would come too late, because the benchmarks import gRPC
    while sys.argv[1] != "bench":
        constant, _, value = sys.argv.pop(1).partition("=")
        module_name, _, name = constant.rpartition(".")
        module = import_module(f"garbagetruck.cli.bench.{module_name}")
        if not hasattr(module, name):
            sys.exit(f"the benchmarks have no constant {constant}")
        setattr(module, name, json.loads(value))
    main()

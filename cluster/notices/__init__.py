"""Decides what `status` and the console tell operators, how urgent it is, and which command they suggest.

A *notice* explains which cleanups are held back, and gives the command that resumes them. A *warning* reports a
problem, such as a full disk. A reason's title, remedy and least severity are its row in `base/waits.py`, and a
notice adds the facts. The alerts in deploy/prometheus use the same severities.

A rule's notices are in the module with the rule's name, such as `brakes.py` or `quarantine.py`. `held_back.py` puts
them in order, and `overdue_cleanups.py` says how long each reason has delayed a cleanup. `nodes.py` and `stores.py`
have the warnings that come from the nodes' reports. Other folders import only the names below.

Invariants:

- Apart from erasures and the orphans whose files are still locked, only a few resources of each namespace are read.
- Each suggested command is complete, and the commands work in the listed order.

This folder does not deal with the gRPC messages or the HTML that carry the notices, or with how their reader connects
to the cluster.
"""

from garbagetruck.cluster.notices.cleanups import build_missing_target_notices
from garbagetruck.cluster.notices.held_back import held_back_notices
from garbagetruck.cluster.notices.keeps import warn_about_keep_retention
from garbagetruck.cluster.notices.nodes import critical_warnings, digest_mismatch_warnings, slow_cluster_time_warnings
from garbagetruck.cluster.notices.notice import Critical, Notice
from garbagetruck.cluster.notices.overdue_cleanups import Overdue, list_overdue_cleanups
from garbagetruck.cluster.notices.reused_roots import reused_root_warning
from garbagetruck.cluster.notices.silent_holders import SESSIONS_NAMED_MAX
from garbagetruck.cluster.notices.stores import store_space_warnings, unshared_root_warnings

__all__ = [
    "SESSIONS_NAMED_MAX",
    "Critical",
    "Notice",
    "Overdue",
    "build_missing_target_notices",
    "critical_warnings",
    "digest_mismatch_warnings",
    "held_back_notices",
    "list_overdue_cleanups",
    "reused_root_warning",
    "slow_cluster_time_warnings",
    "store_space_warnings",
    "unshared_root_warnings",
    "warn_about_keep_retention",
]

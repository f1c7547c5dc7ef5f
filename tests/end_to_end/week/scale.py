"""The one rule by which the week is shortened: a wait of N seconds takes the square root of N, and at most 3 minutes.

So 5 minutes become 17 s, an hour becomes 60 s, and a day 180 s. A wait that outlasts an alert's `for` in production
outlasts it here, too. The rule covers the settings of the namespace and the handler, and the alerts that watch them.

Heartbeats, restarts and commits take their real time. So the TTL and the alerts on the nodes' health stay as they are.
"""

import math
import re

import yaml

from tests.deploy.files import DEPLOY

UNITS_S = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}
SHORTENED_S_MAX = 180
HEALTH_ALERT = re.compile(r"Node|Majority|NotScraped|Leader|Elections|CommitsSlow|ClockSlow|CallsFail")
OVERDUE_THRESHOLD = re.compile(r"(?<=> )(300|3600)\b")


def shortened_s(duration):
    """What a duration of production, such as "15m", takes in the test."""
    seconds = int(duration[:-1]) * UNITS_S[duration[-1]]
    return min(round(math.sqrt(seconds)), SHORTENED_S_MAX)


def shortened(duration):
    return f"{shortened_s(duration)}s"


def shortened_rules():
    """The shipped alerts, with shorter times."""
    content = yaml.safe_load((DEPLOY / "prometheus/alerts.yml").read_text())
    (group,) = content["groups"]
    for rule in group["rules"]:
        if "for" in rule and not HEALTH_ALERT.search(rule["alert"]):
            rule["for"] = shortened(rule["for"])
        if rule["alert"] == "GarbageTruckOrphansNotReclaimed":
            rule["expr"], count = OVERDUE_THRESHOLD.subn(lambda found: str(shortened_s(f"{found[0]}s")), rule["expr"])
            assert count, "the thresholds of this alert have changed"
    return content

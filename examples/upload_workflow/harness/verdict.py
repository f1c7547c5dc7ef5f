"""Counts the orphans and the things in use, and lists the reasons why the demo fails.

A thing is *in use* if it was published, or a ticket or a living service holds it. Any other is an *orphan*, and goes
when the grace after its last lease is over. That lease is taken to end at the earliest possible time: when the customer
asked to discard, or when the killed service's last heartbeat ran out. So the measured lateness is never too low. It is
real time, and includes the time without a leader.
"""

import json
import math
from dataclasses import dataclass, field
from pathlib import Path

from examples.upload_workflow.harness.observations import Observations, Picture, look, tombstones
from examples.upload_workflow.pictures import GRACE_S


@dataclass(slots=True)
class Verdict:
    """The demo's counts, and its reasons for failing."""

    resources: int = 0
    orphans: int = 0
    reclaimed: int = 0
    in_use: int = 0
    in_use_deleted: int = 0
    pairs: int = 0
    """Images that had a row."""
    pairs_broken: int = 0
    failover_ms: int | None = None
    lateness_ms: list[float] = field(default_factory=list)
    """Sorted. An orphan is left out if the end of its last lease is not known."""
    resolution_ms: float = 0.0
    reasons: list[str] = field(default_factory=list)

    def line(self) -> str:
        """The one line that scripts read."""
        content = {
            "resources": self.resources,
            "orphans": self.orphans,
            "reclaimed": self.reclaimed,
            "in_use": self.in_use,
            "in_use_deleted": self.in_use_deleted,
            "leader_killed": self.failover_ms is not None,
            "failover_ms": self.failover_ms,
            "reclaim_lateness_ms_p99": self.lateness_ms_at(0.99),
        }
        return json.dumps(content, separators=(",", ":"))

    def lateness_ms_at(self, share: float) -> int | None:
        """The lateness that this share of the orphans did not exceed (nearest rank), None when there were none."""
        if not self.lateness_ms:
            return None
        return round(self.lateness_ms[math.ceil(share * len(self.lateness_ms)) - 1])


def judge(seen: Observations, folder: Path) -> Verdict:
    """Compare the observations with the folder as it is now."""
    present = look(folder)
    verdict = Verdict(failover_ms=seen.failover_ms, resolution_ms=seen.resolution_s * 1_000)
    for picture in seen.pictures:
        for thing in picture.things:
            _judge_thing(verdict, seen, picture, thing, exists=thing in present)
        _judge_pair(verdict, seen, picture, present)
    verdict.lateness_ms.sort()
    verdict.reasons += [f"no customer created {thing}" for thing in sorted(present - seen.things())]
    verdict.reasons += [f"{name} was renamed but not deleted" for name in tombstones(folder)]
    if verdict.reclaimed < verdict.orphans:
        verdict.reasons.append(f"{verdict.orphans - verdict.reclaimed} orphans are still there")
    if not any(each.holder in seen.killed and not each.publishing and not each.discarded_s for each in seen.pictures):
        verdict.reasons.append("no killed service left an orphan")
    if not verdict.in_use:
        verdict.reasons.append("nothing is in use")
    if seen.failover_ms is None:
        verdict.reasons.append("no leader was killed")
    return verdict


def _judge_thing(verdict: Verdict, seen: Observations, picture: Picture, thing: str, *, exists: bool) -> None:
    verdict.resources += 1
    deleted_s = seen.deleted_s.get(thing)
    end_s = picture.discarded_s or seen.killed.get(picture.holder)
    # If the kill interrupted the publishing, the thing may or may not have been kept.
    if end_s is None or picture.published or (picture.publishing and exists):
        verdict.in_use += 1
        if not exists or deleted_s is not None:
            verdict.in_use_deleted += 1
            verdict.reasons.append(f"{thing} is in use, and was deleted")
        return
    verdict.orphans += 1
    if exists:
        return
    verdict.reclaimed += 1
    if deleted_s is None:
        verdict.reasons.append(f"the deletion of {thing} was not observed")
        return
    late_ms = (deleted_s - end_s - GRACE_S) * 1_000
    if deleted_s < end_s:
        verdict.in_use_deleted += 1
        verdict.reasons.append(f"{thing} was deleted {(end_s - deleted_s) * 1_000:.0f} ms before its last lease ended")
    elif late_ms < 0:
        verdict.reasons.append(f"{thing} was deleted {-late_ms:.0f} ms before its grace was over")
    if not picture.interrupted:
        verdict.lateness_ms.append(late_ms)


def _judge_pair(verdict: Verdict, seen: Observations, picture: Picture, present: set[str]) -> None:
    row, image, *_ = picture.things
    verdict.pairs += 1
    if (row in present) != (image in present):
        verdict.reasons.append(f"only one of {image} and {row} is left")
    elif seen.deleted_s.get(image, math.inf) < seen.deleted_s.get(row, -math.inf):
        verdict.reasons.append(f"{image} was deleted while {row} still named it")
    else:
        return
    verdict.pairs_broken += 1

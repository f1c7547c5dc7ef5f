"""An application whose rows, rewrites, leases and erasures come just when the cluster decides about their file.

A race is a generator. It yields a number of seconds, or a moment of `Site.reach`, and goes on at once when that comes.
"""

from garbagetruck.cluster.machine.records import CleanupSpec, Resource
from garbagetruck.cluster.machine.records.operations import OperatorVerdict, SettleCleanup
from garbagetruck.cluster.machine.records.outcomes import ErasureChanged, LeaseGranted
from tests.simulation.places.cluster import GRACE_S
from tests.simulation.places.site import PLACE, TARGET, UNNAMED, WINDOW_S

SURVEY_EVERY_S = WINDOW_S / 4
LEASE_MS = 3_600_000


class Race:
    """One file, and what the application does with it. `garbage` gets the files that must be gone in the end."""

    def __init__(self, cluster, chance, garbage):
        self._cluster = cluster
        self._log = cluster.log
        self._site = cluster.site
        self._oracle = cluster.oracle
        self._chance = chance
        self._garbage = garbage
        self._app = cluster.databases["app"]
        self._shop = cluster.databases["shop"]
        self._path = f"photos/{chance.getrandbits(128):032x}.jpg"

    # -- Rows ---------------------------------------------------------------------------------------------------------

    def delete_row(self):
        self._garbage.append(self._save())
        yield from self._drop_row()

    def put_row_back(self):
        self._save()
        yield from self._drop_row()
        yield from self._wait_for_bad_moment()
        self._chance.choice((self._app, self._shop)).keys.append(self._path)

    def put_row_back_briefly(self):
        self._save()
        yield from self._drop_row()
        yield from self._wait_for_bad_moment()
        self._app.keys.append(self._path)
        yield from self._drop_row()

    def share_with_shop(self):
        self._save()
        self._shop.keys.append(self._path)
        yield from self._drop_row()

    def mention(self):
        self._save()
        yield from self._drop_row()
        yield from self._wait_for_bad_moment()
        self._chance.choice((self._app, self._shop)).pages.append(self._path)

    def reuse_short_name(self):
        self._path = f"avatars/{self._chance.randrange(10**8)}.jpg"
        self._save()
        yield from self._drop_row()
        yield "deleted", self._path
        self._app.keys.append(self._path)

    # -- Files --------------------------------------------------------------------------------------------------------

    def write_without_row(self):
        self._site.write(self._path)
        yield 0

    def rewrite(self):
        self._save()
        yield from self._drop_row()
        yield from self._wait_for_bad_moment()
        self._site.write(self._path)
        if self._chance.happens(0.5):
            yield from self._wait_for_bad_moment()
            self._app.keys.append(self._path)

    def save_draft_late(self):
        self._path = self._path.replace("photos/", UNNAMED)
        self._site.write(self._path)
        yield from self._wait_for_bad_moment()
        self._app.keys.append(self._path)

    # -- Leases and operators -----------------------------------------------------------------------------------------

    def upload_under_lease(self):
        lease = self._acquire()
        self._site.write(self._path)
        yield self._chance.uniform(0, WINDOW_S)
        self._release(lease)
        yield from self._wait_for_bad_moment()
        self._app.keys.append(self._path)

    def read_late(self):
        self._save()
        yield from self._drop_row()
        yield from self._wait_for_bad_moment()
        if lease := self._acquire():
            yield self._chance.uniform(0, 2 * WINDOW_S)
            self._release(lease)

    def hurry(self):
        """This is `cleanup now`."""
        self._save()
        yield from self._drop_row()
        yield "orphaned", self._path
        log = self._log
        self._cluster.write(SettleCleanup(log.at_ms, log.namespace, "", "ops", self._name, OperatorVerdict.NOW, "full"))
        yield "deleted", self._path
        self._app.keys.append(self._path)

    def erase(self):
        """The row comes back around the erasure, as from a dump."""
        self._save()
        yield from self._drop_row()
        yield from self._wait_for_bad_moment()
        if self._chance.happens(0.5):
            self._app.keys.append(self._path)
            yield "returning", self._path
            self._app.keys.remove(self._path)
        is_tracked = isinstance(self._cluster.machine.resource(self._log.namespace, self._name), Resource)
        (outcome,) = self._cluster.write(self._log.erasing(self._name, *(() if is_tracked else (self._cleanup,))))
        if isinstance(outcome, ErasureChanged):
            self._oracle.erasing.add(self._path)
            yield "deleted", self._path
        if self._path in self._oracle.erased:
            self._app.keys.append(self._path)
            yield 2 * SURVEY_EVERY_S
            self._app.keys.remove(self._path)

    # -- The steps ----------------------------------------------------------------------------------------------------

    @property
    def _name(self):
        return PLACE + self._path

    @property
    def _cleanup(self):
        return CleanupSpec("blobs", (("bucket", "media"), ("key", self._path)), f"{TARGET}/{self._path}")

    def _save(self):
        self._app.keys.append(self._path)
        return self._site.write(self._path)

    def _drop_row(self):
        """Delete the row, once a survey that counts has seen it."""
        since_s = self._site.now_s
        while self._oracle.last_survey_s <= since_s:
            yield SURVEY_EVERY_S
        self._app.keys.remove(self._path)

    def _wait_for_bad_moment(self):
        chance = self._chance
        moment = chance.choice(("listed", "read", "orphaned", "orphaned", "claimed", "deleted"))
        if moment in ("listed", "read"):
            yield chance.uniform(0, 1.5 * WINDOW_S)
            yield moment
            return
        yield moment, self._path
        if moment != "claimed":
            yield chance.uniform(0, GRACE_S)

    def _acquire(self):
        self._log.at_ms = self._cluster.now_ms()
        (outcome,) = self._cluster.write(self._log.acquiring(self._name, ttl_ms=LEASE_MS, cleanup=self._cleanup))
        if not isinstance(outcome, LeaseGranted):
            return None
        self._oracle.leased.add(self._path)
        self._oracle.ever_leased.add(self._path)
        self._oracle.counts["leases"] += 1
        return outcome.lease.id

    def _release(self, lease):
        self._log.at_ms = self._cluster.now_ms()
        self._cluster.write(self._log.releasing(lease))
        self._oracle.leased.remove(self._path)


KINDS = (
    Race.delete_row,
    Race.put_row_back,
    Race.put_row_back_briefly,
    Race.share_with_shop,
    Race.mention,
    Race.reuse_short_name,
    Race.write_without_row,
    Race.rewrite,
    Race.save_draft_late,
    Race.upload_under_lease,
    Race.read_late,
    Race.hurry,
    Race.erase,
)

"""Simulated services with sessions that renew or go silent, for tests of the brakes and the silence wait."""

from msgspec.structs import replace

from garbagetruck.base.waits import Wait
from garbagetruck.cluster import notices
from garbagetruck.cluster.machine.records import BrakeSettings, CleanupSettings, FleetBrake, FleetSettings
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import NoteStreamClosed, SetFleetBrake
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, accepted, file

BRAKE = BrakeSettings()
TTL_MS = 9_000
BEAT_MS = TTL_MS // 3
MINUTE_MS = 60_000
STREAM_OUTLASTS_CUT_MS = 27_000


class Fleet:
    """Services with a session and one lease each, spread over namespaces, that renew three times in a TTL."""

    def __init__(
        self,
        services: int,
        *,
        namespaces: int = 1,
        grace_ms: int = 0,
        brake: BrakeSettings = BRAKE,
        level: int = LEVEL_NEWEST,
    ) -> None:
        self.log = log = MachineDriver().begin(level=level, brake=brake)
        self.places = ["default", *(f"team-{number}" for number in range(1, namespaces))]
        for place in self.places:
            log.settings(place, cleanup=CleanupSettings(grace_ms_min=grace_ms), brake=brake)
        self.sessions: dict[int, tuple[str, str]] = {}
        for number in range(services):
            self.join(number)

    def join(self, number: int, ttl_ms: int = TTL_MS, *, has_lease: bool = True, holder: str = "") -> None:
        log, holder = self.log, holder or f"service-{number}"
        log.namespace = self.places[number % len(self.places)]
        session = log.session(holder, ttl_ms)
        if has_lease:
            log.lease(f"r{number}", holder, session=session.id, cleanup=file(f"f{number}"))
        self.sessions[number] = (log.namespace, session.id)

    def set_brake(self, **settings: float) -> None:
        operation = SetFleetBrake(self.log.at_ms, "", "ann", FleetSettings(**settings), tuple(settings))  # type: ignore[arg-type]
        accepted(self.log.one(operation), Acknowledged)

    def beat(self, *numbers: int) -> None:
        for number in numbers:
            self.log.namespace, session_id = self.sessions[number]
            self.log.one(self.log.heartbeat(session_id))

    def live(self, span_ms: int, *numbers: int) -> None:
        """Let time pass while only these services renew."""
        for _ in range(0, span_ms, BEAT_MS):
            self.log.advance(BEAT_MS)
            self.beat(*numbers)

    def seen(self) -> FleetBrake:
        seen = self.log.machine.fleet_brake
        assert seen is not None
        return seen

    def ready(self) -> set[str]:
        return {each.name for each in self.log.machine.ready(1_000)}


class Pods(Fleet):
    """Services with streams, under the default brakes. Those in `running` renew."""

    WAITS = False
    """Without a silence wait the brakes decide at once."""
    ON_TIME_MS = 0

    def __init__(self, count, *, namespaces=1, grace_ms=2_000, **more):
        self.running, self.cut_at_ms = set(), {}
        super().__init__(0, namespaces=namespaces, grace_ms=grace_ms, **more)
        self.set_brake()
        if not self.WAITS and self.log.machine.features.silence_waits:
            self.wait(0)
        self.start(*range(count))

    def wait(self, wait_ms):
        for name in self.places:
            self.log.wait_for_silence(wait_ms, name)

    def start(self, *numbers, has_stream=True, **how):
        for number in numbers:
            self.log.advance(10)
            self.join(number, **how)
            self.running.add(number)
            if has_stream:
                self.attach(number)

    def attach(self, number, stream_id="first"):
        self.log.namespace, session = self.sessions[number]
        self.log.one(replace(self.log.heartbeat(session), stream_id=stream_id, on_time_ms=self.ON_TIME_MS))

    def closing(self, number):
        namespace, session = self.sessions[number]
        return NoteStreamClosed(
            self.log.at_ms, namespace, session, "first", self.log.machine.last_session_renewal_ms(session)
        )

    def kill(self, *numbers):
        for number in numbers:
            self.running.remove(number)
            self.log.one(self.closing(number))

    def cut(self, *numbers):
        self.running -= set(numbers)
        self.cut_at_ms |= dict.fromkeys(numbers, self.log.at_ms)

    def run(self, span_ms):
        for _ in range(0, span_ms, BEAT_MS):
            self.live(BEAT_MS, *self.running)
            for number, at_ms in self.cut_at_ms.items():
                if self.log.at_ms < at_ms + STREAM_OUTLASTS_CUT_MS:
                    self.log.namespace, session = self.sessions[number]
                    self.log.one(self.log.streaming(session))

    def replace(self, count, when, *, killed=(), cut=(), **how):
        new = range(100, 100 + count)
        self.run(2 * BEAT_MS)
        if when == "before":
            self.start(*new, **how)
        self.kill(*killed)
        self.cut(*cut)
        if when != "before":
            self.run(BEAT_MS if when == "just after" else 3 * MINUTE_MS)
            self.start(*new, **how)
        self.run(2 * MINUTE_MS)
        integrity.check(self.log.machine)

    def is_braked(self):
        return bool(self.log.machine.summary().braked) or self.seen().engaged


class Hosts(Pods):
    """Pods with the default silence wait."""

    WAITS, ON_TIME_MS = True, 10_500

    def skip(self, span_ms):
        """Let much time pass, through a snapshot."""
        self.run(2 * TTL_MS)
        self.log.machine = integrity.restored(self.log.machine)
        self.run(span_ms - 2 * TTL_MS)
        integrity.check(self.log.machine)

    def leased(self):
        return {number for number, (name, _) in self.sessions.items() if self.lease_of(name, number)}

    def lease_of(self, namespace, number):
        return getattr(self.log.machine.resource(namespace, f"r{number}"), "leases", ())

    def notices(self):
        return [
            each
            for each in notices.held_back_notices(self.log.machine, self.log.at_ms, {}, ())
            if each.kind is Wait.SILENT
        ]

    def severities(self):
        return {each.severity for each in notices.held_back_notices(self.log.machine, self.log.at_ms, {}, ())}

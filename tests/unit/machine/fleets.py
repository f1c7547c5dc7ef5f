"""Simulated services with sessions that renew or go silent, for tests of the fleet's brake."""

from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from garbagetruck.cluster.machine.model import BrakeSettings, CleanupSettings, FleetBrake, FleetSettings
from garbagetruck.cluster.machine.operations import SetFleetBrake
from garbagetruck.cluster.machine.outcomes import Acknowledged
from tests.support.machine_driver import MachineDriver, accepted, file

BRAKE = BrakeSettings()
TTL_MS = 9_000
BEAT_MS = TTL_MS // 3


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

    def join(self, number: int, ttl_ms: int = TTL_MS, *, has_lease: bool = True) -> None:
        log = self.log
        log.namespace = self.places[number % len(self.places)]
        session = log.session(f"service-{number}", ttl_ms)
        if has_lease:
            log.lease(f"r{number}", f"service-{number}", session=session.id, cleanup=file(f"f{number}"))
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

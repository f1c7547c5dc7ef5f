"""What happens to single programs. A fault bites if it meets a running block."""

from collections.abc import Callable, Collection
from functools import partial

from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.programs.channels import Transport
from garbagetruck.chaos.simulator.programs.operator import Operator
from garbagetruck.chaos.simulator.programs.program import TTL_S, Application, Program

RESET = "reset_client"
CUTS = ("cut_off", "silence", RESET)
OF_A_PROGRAM = (*CUTS, "crash", "close", "revoke", "refuse")
CANCEL = "cancel"

LAST_S = (0.5 * TTL_S, 1.1 * TTL_S, 1.5 * TTL_S, 2.5 * TTL_S)
BETWEEN_S = (1.0, 5.0)
"""From one fault of a program to the next."""
REVOKE_NS = 6 * NS_PER_S
"""How late an operator's command may take effect."""
PING_S = 0.6 * TTL_S
"""When the streams of a silent program time out. As with real pings, a heartbeat is overdue by then."""
SILENT = 1 / 2
"""The share of cuts in which the cluster does not hear the program."""


class ProgramFaults:
    """Draws from `kinds`. `programs` has the latest run of each program."""

    def __init__(
        self,
        application: Application,
        transport: Transport,
        programs: dict[str, Program],
        operator: Operator,
        kinds: Collection[str],
    ) -> None:
        self._application = application
        self._world = application.world
        self._transport = transport
        self._network = transport.network
        self._programs = programs
        self._operator = operator
        self._kinds = [each for each in kinds if each in OF_A_PROGRAM]
        self._chance = self._world.random("troubles")
        self.troubled: set[str] = set()
        """The programs that have a fault now."""
        self.spares_programs = False
        """While this is set, no fault of a program begins."""

    @property
    def busy(self) -> list[Program]:
        """The programs that run a block, and may get a fault."""
        free = [] if self.spares_programs else [each for each in self._programs.values() if each.blocks]
        return [each for each in free if each.name not in self.troubled]

    def start(self) -> None:
        self._after(self._chance.uniform(*BETWEEN_S), self._strike_next)

    def _strike_next(self) -> None:
        """Each fault is over when the programs quit."""
        left_s = (self._application.quit_ns - self._world.now_ns) / NS_PER_S
        if self._kinds and left_s > 0:
            if busy := self.busy:
                kind = self._chance.choice(self._kinds)
                last_s = min(self._chance.choice(LAST_S), left_s)
                self.strike(kind, self._chance.choice(busy), last_s)
            self.start()

    def strike(self, kind: str, program: Program, last_s: float) -> None:
        self._world.note(f"fault {kind} for {last_s:.1f} s, of {program.name}")
        self._application.bitten[kind] += 1
        self.troubled.add(program.name)
        program.troubled_until_ns = program.now_ns + last_s * NS_PER_S
        if kind in CUTS:
            program.note_cut(last_s, looks_like_exit=kind == RESET)
        self._after(last_s, getattr(self, kind)(program))
        self._after(last_s, partial(self.troubled.remove, program.name))

    def _after(self, delay_s: float, action: Callable[[], object]) -> None:
        self._world.after(int(delay_s * NS_PER_S), action)

    # -- Each kind begins its fault, and returns what ends it ----------------------------------------------------------

    def cut_off(self, program: Program) -> Callable[[], None]:
        """The program alone is silent, or gets no answers. Its streams stay open."""
        if self._chance.happens(SILENT):
            return self._stop(program)
        answers = {(host.name, program.name) for host in self._transport.hosts}
        self._network.conditions.cut.update(answers)
        return lambda: self._network.conditions.cut.difference_update(answers)

    def silence(self, program: Program) -> Callable[[], None]:
        """The program alone loses its network, or is stopped. Its streams time out."""
        if program.troubled_until_ns > program.now_ns + PING_S * NS_PER_S:
            self._after(PING_S, partial(self._transport.reset_streams, program.name))
        return self._stop(program)

    def reset_client(self, program: Program) -> Callable[[], None]:
        """The same, but its streams end at once. That looks like an exit, so its sessions can expire."""
        self._transport.reset_streams(program.name)
        return self._stop(program)

    def _stop(self, program: Program) -> Callable[[], None]:
        if self._chance.happens(1 / 2):
            program.process.pause()
            return program.process.resume
        self._network.apart.add(program.name)
        return partial(self._network.apart.discard, program.name)

    def crash(self, program: Program) -> Callable[[], None]:
        """The program is killed, and started again."""
        self._kill(program)
        return partial(self._restart, program)

    def close(self, program: Program) -> Callable[[], None]:
        """The program gets SIGTERM, and is replaced after a while."""
        program.terminate()
        return partial(self._restart, program)

    def _kill(self, program: Program) -> None:
        program.kill()
        self._transport.reset_streams(program.name)

    def _restart(self, program: Program) -> None:
        if program.process.alive:
            self._kill(program)
        again = Program(self._application, program.name, program.endpoints, resume=program.resume)
        self._programs[program.name] = again
        again.start()

    def revoke(self, program: Program) -> Callable[[], None]:
        """An operator closes the session of one of the program's blocks."""
        session_id = self._chance.choice(program.blocks).session_id
        program.ended_sessions.append(session_id or program.session)
        program.stopped_ns = program.now_ns + REVOKE_NS
        self._operator.revoke(session_id or program.session.id)
        return lambda: None

    def refuse(self, program: Program) -> Callable[[], None]:
        """The program's token is missing from the grants for a while."""
        self._operator.grant(program.name, valid=False)
        return partial(self._operator.grant, program.name, valid=True)

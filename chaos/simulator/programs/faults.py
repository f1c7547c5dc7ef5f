"""Faults that hit a single program. They are injected only while the program is inside a lease's `with` block."""

from collections.abc import Callable, Collection
from functools import partial

from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.programs.channels import Transport
from garbagetruck.chaos.simulator.programs.operator import Operator
from garbagetruck.chaos.simulator.programs.program import TTL_S, Application, Program

RESET = "reset_client"
CUTS = ("cut_off", "silence", RESET)
PROGRAM_FAULT_NAMES = (*CUTS, "crash", "close", "revoke", "refuse")
CANCEL = "cancel"

LAST_S = (0.5 * TTL_S, 1.1 * TTL_S, 1.5 * TTL_S, 2.5 * TTL_S)
BETWEEN_S = (1.0, 5.0)
"""The range of the random pause between two program faults."""
REVOKE_NS = 6 * NS_PER_S
"""The longest time that an operator's command to close a session may need to take effect."""
PING_S = 0.6 * TTL_S
"""The time from when a program is cut off or paused until its streams time out.

As in production, the program has missed a heartbeat by then.
"""
SILENT = 1 / 2
"""The share of `cut_off` faults that stop the program's requests. The others drop only the responses."""


class ProgramFaults:
    """Injects random faults of the given `kinds` into programs.

    `programs` maps each program's name to its latest process.
    """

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
        self._kinds = [each for each in kinds if each in PROGRAM_FAULT_NAMES]
        self._chance = self._world.random("troubles")
        self.troubled: set[str] = set()
        """The names of the programs that currently have a fault."""
        self.spares_programs = False
        """True while no new fault may be injected into a program."""

    @property
    def eligible_programs(self) -> list[Program]:
        """The programs that can get a fault now: those that are inside a lease's `with` block and have no fault yet."""
        free = [] if self.spares_programs else [each for each in self._programs.values() if each.blocks]
        return [each for each in free if each.name not in self.troubled]

    def start(self) -> None:
        self._call_later(self._chance.uniform(*BETWEEN_S), self._inject_next_fault)

    def _inject_next_fault(self) -> None:
        """Inject a random fault that ends before the programs quit, and schedule the next fault."""
        left_s = (self._application.quit_ns - self._world.now_ns) / NS_PER_S
        if self._kinds and left_s > 0:
            if busy := self.eligible_programs:
                kind = self._chance.choice(self._kinds)
                last_s = min(self._chance.choice(LAST_S), left_s)
                self.inject(kind, self._chance.choice(busy), last_s)
            self.start()

    def inject(self, kind: str, program: Program, last_s: float) -> None:
        """Inject a fault of this kind into a program, and schedule its end after `last_s`."""
        self._world.note(f"fault {kind} for {last_s:.1f} s, in the program {program.name}")
        self._application.bitten[kind] += 1
        self.troubled.add(program.name)
        program.troubled_until_ns = program.now_ns + last_s * NS_PER_S
        if kind in CUTS:
            program.record_disconnection(last_s, looks_like_exit=kind == RESET)
        end_fault = getattr(self, kind)(program)
        self._call_later(last_s, end_fault)
        self._call_later(last_s, partial(self.troubled.remove, program.name))

    def _call_later(self, delay_s: float, action: Callable[[], object]) -> None:
        self._world.after(int(delay_s * NS_PER_S), action)

    # -- Each method injects one kind of fault, and returns the callback that ends it ---------------------------------

    def cut_off(self, program: Program) -> Callable[[], None]:
        """Pause or disconnect the program, or drop only the responses that are sent to it.

        The program's gRPC streams stay open.
        """
        if self._chance.happens(SILENT):
            return self._pause_or_disconnect(program)
        answers = {(host.name, program.name) for host in self._transport.hosts}
        self._network.conditions.cut.update(answers)
        return lambda: self._network.conditions.cut.difference_update(answers)

    def silence(self, program: Program) -> Callable[[], None]:
        """Pause or disconnect the program, and let its streams time out after `PING_S`."""
        if program.troubled_until_ns > program.now_ns + PING_S * NS_PER_S:
            self._call_later(PING_S, partial(self._transport.reset_streams, program.name))
        return self._pause_or_disconnect(program)

    def reset_client(self, program: Program) -> Callable[[], None]:
        """Pause or disconnect the program, and reset its streams immediately.

        To the cluster this looks like an exit, so the program's sessions can expire.
        """
        self._transport.reset_streams(program.name)
        return self._pause_or_disconnect(program)

    def _pause_or_disconnect(self, program: Program) -> Callable[[], None]:
        """Either pause the program or cut it off from the network. Return the callback that undoes this."""
        if self._chance.happens(1 / 2):
            program.process.pause()
            return program.process.resume
        self._network.apart.add(program.name)
        return partial(self._network.apart.discard, program.name)

    def crash(self, program: Program) -> Callable[[], None]:
        """Kill the program, and restart it when the fault ends."""
        self._kill(program)
        return partial(self._restart, program)

    def close(self, program: Program) -> Callable[[], None]:
        """Terminate the program as SIGTERM would, and restart it when the fault ends."""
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
        """Have the operator close a session in which the program is currently holding a lease."""
        session_id = self._chance.choice(program.blocks).session_id
        program.ended_sessions.append(session_id or program.session)
        program.stopped_ns = program.now_ns + REVOKE_NS
        self._operator.close_session(session_id or program.session.id)
        return lambda: None

    def refuse(self, program: Program) -> Callable[[], None]:
        """Make the program's access token invalid until the fault ends."""
        self._operator.write_grant(program.name, valid=False)
        return partial(self._operator.write_grant, program.name, valid=True)

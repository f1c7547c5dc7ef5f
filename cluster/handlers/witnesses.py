"""What passes between the executor and a built-in handler whose store can show that a thing is in use (I18).

`machine/witnesses.py` decides when it is asked. Other handlers see plain parameters.
"""

from collections.abc import Mapping

from garbagetruck.cluster.handlers.interface import NotYet

LOCKED_AGAIN_S = 2.0
"""Nothing tells when a lock ends. The machine lengthens this pause while hundreds of things are locked."""


class Doubted(dict[str, str]):
    """The parameters of `observe`, for a thing that must not be locked, nor have changed within `quiet_ms`."""

    def __init__(self, parameters: Mapping[str, str], quiet_ms: int) -> None:
        super().__init__(parameters)
        self.quiet_ms = quiet_ms


class Locked(NotYet):
    """A process has the lock of an open block."""

    def __init__(self) -> None:
        super().__init__("a program still has its block open, or a child of that program", again_in_s=LOCKED_AGAIN_S)

"""The base of the classes that answer questions about the state."""

from garbagetruck.cluster.machine.state.state import State


class StateReader:
    """Holds a state, for subclasses that only read it. `reads.Queries` combines all of them."""

    def __init__(self, state: State) -> None:
        self._state = state

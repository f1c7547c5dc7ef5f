"""Temporarily replaces attributes of modules and classes in this process. No file is changed."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

_ABSENT = sentinel("_ABSENT")
PACKAGE = "garbagetruck."


class Patch:
    """A set of replaced attributes, which `undo` restores."""

    def __init__(self) -> None:
        self._former: list[tuple[object, str, object]] = []
        self.patched_names: list[str] = []
        """The dotted names of the replaced attributes, without the `garbagetruck.` prefix."""

    def setattr(self, target: object, name: str, value: object) -> None:
        """Replace an existing attribute.

        Raises AttributeError if the attribute does not exist. A deliberate bug (mutant) therefore fails visibly if the
        safety check that it disables has been moved or renamed.

        If a package offers the attribute of one of its modules, it is replaced there, too.
        """
        original = getattr(target, name)
        self.add(target, name, value)
        package = sys.modules.get(target.__package__ or "") if isinstance(target, ModuleType) else None
        if package is not None and vars(package).get(name, _ABSENT) is original:
            self._former.append((package, name, original))
            setattr(package, name, value)

    def add(self, target: object, name: str, value: object) -> None:
        """Set an attribute, whether or not it already exists."""
        self._former.append((target, name, vars(target).get(name, _ABSENT)))
        self.patched_names.append(f"{_dotted_name(target)}.{name}")
        setattr(target, name, value)

    def undo(self) -> None:
        """Restore the attributes in reverse order. Idempotent."""
        while self._former:
            target, name, former = self._former.pop()
            if former is _ABSENT:
                delattr(target, name)
            else:
                setattr(target, name, former)


@contextmanager
def temporary_patch() -> Iterator[Patch]:
    """Yield a patch that is undone when the block ends."""
    patch = Patch()
    try:
        yield patch
    finally:
        patch.undo()


def _dotted_name(target: object) -> str:
    if isinstance(target, ModuleType):
        return target.__name__.removeprefix(PACKAGE)
    assert isinstance(target, type), "only modules and classes can be patched"
    return f"{target.__module__.removeprefix(PACKAGE)}.{target.__qualname__}"

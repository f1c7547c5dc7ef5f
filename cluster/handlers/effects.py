"""The form in which a setting or a handler's option declares what it needs in order to have an effect.

`config/effects.py` has the declarations. Those of an object store are in the file `effects.py` of its handler's folder.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

ALWAYS = ()
"""The needs of a setting that always has an effect, or whose misuse is an error."""


@dataclass(frozen=True, kw_only=True)
class Need[SubjectT]:
    """A condition without which a setting has no effect. Its texts are constants, so they cannot show a secret."""

    is_met: Callable[[SubjectT], object]
    """Returns a true value if the setting has its effect."""
    because: str
    """Why the setting has no effect otherwise."""
    remedy: str
    lack: str = "no effect"
    """What the setting then has, if it is more than nothing."""


Table = Mapping[str, Any]
"""A valid table of a handler's configuration, as it was written. Defaults are not filled in."""

OptionNeeds = Mapping[str, Sequence[Need[Table]]]
"""The needs of each option of one kind of handler. A need is asked about the table in which its option stands.

The key of an option in an inner table has dots, and `*` stands for every name or position: `statements.*.unless`.
"""

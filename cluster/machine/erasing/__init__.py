"""Decides whether something may be erased, and applies `erase` and its cancellation (I20).

An erasure is a *mark* on a resource. A thing that has no resource, because it is kept, untracked or in a trash, gets
one for the purpose. The marked resource is cleaned like any other, except that it has no grace, that keeps, tickets and
long timers do not protect it, and that its handlers are told to leave no copy.

Invariants:
- A marked resource ends only as erased, or as not found. Whatever would keep or forget it is refused, or makes it wait.
- A mark removes nothing from the state. So as long as the resource is intact, a cancellation leaves what there would
  have been without the erasure.
- An erasure never ends a keep of another namespace, or one that its caller cannot have meant.

Files, from the top:
- `marking` puts the mark on a resource, and `cancelling` takes it away.
- `checks` decides whether an erasure is accepted, and `queries` lets the node ask that in advance.

Three rules for a marked resource lie lower, because leases and cleanups call them:
- `erasure_marks.py` has what the mark means for later leases and keeps.
- `cleaning/erasure_ends.py` decides when the erasure is complete.
- `keeping/erased_keeps.py` ends its keeps.

The stored records are in `records/erasures.py`.
"""

from garbagetruck.cluster.machine.erasing.cancelling import cancel
from garbagetruck.cluster.machine.erasing.marking import erase
from garbagetruck.cluster.machine.erasing.queries import ErasureQueries

__all__ = [
    # Somebody orders an erasure, or cancels it.
    "erase",
    "cancel",
    # The node asks.
    "ErasureQueries",
]

"""Decides which actions the console offers for a resource."""

ACTIONS_UNDER_ERASURE = ("retry", "keep-for", "hold")
"""The actions for a resource that is being erased. The cluster refuses the others, or they change nothing."""


def list_allowed_actions(
    state: str, *, has_failed: bool = False, has_work: bool = True, is_held: bool = False, goes_on: bool = False
) -> tuple[str, ...]:
    """Return the actions to offer for a resource, as keys of `actions.ACTIONS`.

    `state` is a name such as "dead letter". `has_work` is True if the resource has a cleanup, and no keep prevents that
    cleanup. `goes_on` is True if the cleanup deletes in several parts, so that a hold can still stop it.

    The state machine validates each action again when it is run.
    """
    if state in ("", "cleaned"):
        return ()
    protections = () if state == "claimed" and not goes_on else ("keep-for", "hold")
    forget = () if is_held or state == "claimed" else ("forget",)
    if state == "live" or not has_work:
        return (*protections, *forget)
    if state == "orphaned":
        return (*protections, "now", *forget)
    retry = ("retry",) if has_failed and state != "claimed" else ()
    return (*retry, *protections, "now", "finish", "give-up")  # "forget" is omitted, because "give-up" includes it.

"""What the tests of this folder ask of their program and their proxy."""

from tests.support.waiting import until

BACKGROUND = {"Check", "ListMembers", "RenewSession", "AttachSession", "BatchRenew"}


def calls(proxy):
    """The calls that were not part of a heartbeat or a probe."""
    return [each for each in proxy.asked if each not in BACKGROUND]


def leased(app, *arguments, **options):
    """A folder that has not fallen back, as it may on a busy machine."""

    def attempt():
        made.append(app.temp_dir(*arguments, fallback=True, grace=0, **options))
        return made[-1].lease or made[-1].leave()

    made = []
    until(attempt)
    return made[-1]

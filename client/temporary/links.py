"""Finds the symbolic links in a thing that would break after `keep` or `keep_as`, because their target is temporary."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

from garbagetruck.client.errors import GarbageTruckError
from garbagetruck.client.temporary import places, results
from garbagetruck.client.temporary.state import BlockState

AVOID_LINK = "replace the link by a copy, or make it relative if it points within the folder"


async def describe_link_to_temporary(block: BlockState, timeout: float | None, *, stays: bool) -> str:
    """Describe a symbolic link in the block's thing that depends on another temporary path, or return "".

    `stays` is True if the thing keeps its name, and False if it is about to be renamed.
    """
    find_links = partial(results.find_links_to_temporary, block.path, stays)
    # The search gets its own thread, because the event loop's default thread pool may be full.
    links = await block.runner.run_on_disk(find_links, pool=ThreadPoolExecutor(1))
    for name, link in links.items():
        with suppress(GarbageTruckError):
            owner = await block.runner.run(
                block.leasing.find_owner(places.split_into_root_and_path(str(name)), "", "", timeout)
            )
            if owner.is_kept:
                continue
        return f"{link} is a link to or through the temporary {name}; {AVOID_LINK}"
    return ""

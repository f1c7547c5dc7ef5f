"""Refuses a thing that is to outlive its block while a symbolic link in it leads to something temporary.

The link's target would be deleted later, without anybody noticing (I21).
"""

from garbagetruck.base.files import path_is_folder, path_is_link
from garbagetruck.client.errors import invalid
from garbagetruck.client.temporary import places, results
from garbagetruck.client.temporary.state import BlockState

AVOID_LINK = "replace the link by a copy, keep its target first, or make it relative if it points within the folder"


async def refuse_link_to_temporary(block: BlockState, method: str, timeout: float | None) -> None:
    """Raise `InvalidArgument` if a symbolic link in the block's thing depends on another temporary path.

    `method` is the program's call. Only `keep_as` takes the thing's own name away.
    """
    if places.is_in_bucket(block.place) or not (path_is_folder(block.path) or path_is_link(block.path)):
        return
    links = await block.runner.run_on_disk(results.find_links_to_temporary, block.path, method != "keep_as")
    for name, link in links.items():
        if not await block.runner.run(block.leasing.is_kept(places.split_into_root_and_path(str(name)), timeout)):
            raise invalid(method, f"{link} is a link to or through the temporary {name}; {AVOID_LINK}")

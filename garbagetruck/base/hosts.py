"""Creates and reads host ids, with which leases and workers identify a host for a handler that has `per_host` set.

A host name is not enough. It may be reassigned to a new machine with an empty disk, whose worker would report every
file as "already gone". A host id is therefore random, and is stored in the root folder that it identifies. The
functions block.
"""

import hashlib
import os
import re
import secrets
import socket
from contextlib import suppress
from pathlib import Path

from garbagetruck.base import pods
from garbagetruck.base.files import sync_folder
from garbagetruck.base.privileged import open_marker_file, open_regular_file, pin_folder, real_path
from garbagetruck.base.reading import SECRET_BYTES_MAX, FileError, convert_to_file_error, decode

HOST_FILE = ".garbagetruck-host"
HOST_FORM = re.compile(r"[a-z0-9][a-z0-9-]{0,39}-[0-9a-f]{16}")
"""The format of a host id: a label, by default from the machine's name when the id was made, and 64 random bits."""
LABEL_CHARACTERS_MAX = 40
CHECKSUM_CHARACTERS = 8
BOOT_ID = "/proc/sys/kernel/random/boot_id"
UTS_NAMESPACE = "/proc/self/ns/uts"
NAMELESS = re.compile(r"(|\(none\)|localhost[46]?|ip6-localhost)(\..*)?", re.IGNORECASE)
"""Matches host names that do not identify a machine, such as `localhost`."""
_PUT_BACK = "put back the id that `garbagetruck handler list` shows for this host"


class HostError(ValueError):
    """The host id of a folder cannot be read or stored. The message names the folder and the remedy."""


def host_id(root: str | os.PathLike[str]) -> str:
    """Return the host id that a worker has stored in its root folder. Raise `HostError` if there is no valid id."""
    path = Path(root, HOST_FILE)
    try:
        with convert_to_file_error(path), open(path, "rb", opener=open_marker_file) as file:
            found = decode(file.read(SECRET_BYTES_MAX)).strip()
    except FileError as error:
        if error.is_missing:
            remedy = "name the folder that the worker has as its root, and start that worker once"
            raise HostError(f"{os.fspath(root)} has no host id; {remedy}") from None
        if error.is_content_error:
            raise HostError(f"{path} holds no host id: it {error.problem}; {_PUT_BACK}") from None
        raise HostError(str(error)) from error
    if not HOST_FORM.fullmatch(found):
        raise HostError(f"{path} holds no host id; {_PUT_BACK}")
    return found


def ensure_host_id(root: str | os.PathLike[str], label: str = "") -> str:
    """Return the host id of a worker's root folder, generating and storing one if it has none. May raise `HostError`.

    A new id starts with `label`, or by default with this machine's name.
    """
    if not os.path.lexists(Path(root, HOST_FILE)):
        label = label or make_label_from_hostname(socket.gethostname())
        try:
            with pin_folder(real_path(root)) as folder:
                write_marker_file(folder / HOST_FILE, f"{label}-{secrets.token_hex(8)}")
        except OSError as error:
            remedy = pods.advise_on_write_error(Path(root), error) or "create the folder, and let this user write to it"
            raise HostError(f"no host id can be stored in {os.fspath(root)}: {error.strerror}; {remedy}") from error
    return host_id(root)


def get_host_id_label(host: str) -> str:
    """Return the human-readable label of a host id, which is the id without its random suffix."""
    return host.rpartition("-")[0]


def make_label_from_hostname(name: str) -> str:
    """Derive the default label of a worker's host id from a host name.

    The label ends at the name's first dot and may be truncated, so it is not unique.
    """
    return _sanitize_label(name.partition(".")[0])[:LABEL_CHARACTERS_MAX]


def make_label_from_node_name(name: str) -> str:
    """Convert the name of a Kubernetes node to a label, the readable first part of a host id.

    Different names get different labels. To ensure that, a checksum of the name is appended if the name contains
    characters such as dots, or is long enough to be mistaken for a truncated name.
    """
    sanitized = _sanitize_label(name)
    if sanitized == name and len(name) < LABEL_CHARACTERS_MAX:
        return name
    checksum = hashlib.sha256(os.fsencode(name)).hexdigest()[:CHECKSUM_CHARACTERS]
    prefix_length = LABEL_CHARACTERS_MAX - CHECKSUM_CHARACTERS - 1
    return f"{sanitized[:prefix_length]}-{checksum}"


def _sanitize_label(name: str) -> str:
    """Convert a name to the characters that a host id allows: lower-case letters, digits and hyphens."""
    return re.sub(r"[^a-z0-9]+", "-", name.lower()).strip("-") or "host"


def write_marker_file(path: Path, text: str, *, replace: bool = False) -> None:
    """Atomically create a world-readable marker file that contains one line of text. May raise `OSError`.

    An existing file is kept, unless `replace` is set.
    """
    temporary = path.with_name(f"{path.name}-{secrets.token_hex(8)}")
    try:
        with open(temporary, "xb", opener=open_regular_file) as file:
            if hasattr(os, "fchmod"):
                os.fchmod(file.fileno(), 0o644)
            file.write(f"{text}\n".encode())
            file.flush()
            os.fsync(file)
        with suppress(FileExistsError):  # another worker has created the file first
            if replace:
                temporary.replace(path)
            else:
                os.link(temporary, path, follow_symlinks=False)
    finally:
        temporary.unlink(missing_ok=True)
    sync_folder(path.parent)


def get_holder_hostname() -> str:
    """Return the name of this host for use in holder names.

    A generic name such as `localhost` is extended with the boot id and the UTS namespace. The cluster needs to
    distinguish such machines when it decides whether to pause deletions because many holders have gone silent.
    """
    name = socket.gethostname()
    if NAMELESS.fullmatch(name):
        with suppress(OSError):  # these files exist only on Linux
            name = f"{name or 'localhost'}.{Path(BOOT_ID).read_text(encoding='ascii').strip()}"
            name = f"{name}.{Path(UTS_NAMESPACE).stat().st_ino}"
    return name


def fingerprint_root_folder(root: str | os.PathLike[str]) -> str:
    """Return a fingerprint of a root folder, made of the machine's boot id and the folder's device and inode.

    It distinguishes the folder from a copy that has the same host id, on this machine or another. May raise `OSError`.
    """
    folder = Path(root).stat()
    try:
        boot = Path(BOOT_ID).read_text(encoding="ascii").strip()
    except OSError:
        boot = socket.gethostname()[:64]
    return f"{boot}:{folder.st_dev}:{folder.st_ino}"

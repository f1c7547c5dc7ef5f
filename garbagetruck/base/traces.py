"""What a store has of a thing that somebody wants erased. Handlers find this out, and the API uses it."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Traces:
    """Everything that a store and its trash have of one target."""

    exists: bool = False
    """True if something is at the target now: a file, a folder, a link, an object, or an object below a prefix."""
    is_folder: bool = False
    """True if a folder is at the target now, or the target is a prefix."""
    is_link: bool = False
    """True if the path is a symbolic link, or leads through one."""
    trash_copies: int = 0
    """The namespace's trash entries that are the target, lie within it, or are folders that contain it."""
    is_only_within: bool = False
    """True if all of those entries lie within the target, which was thus a folder that no cleanup has named."""
    has_trashed_file: bool = False
    """True if one of those entries is, or has, a file at exactly the target, and not only a folder."""
    foreign_copies: int = 0
    """Such entries of other namespaces."""
    versions: int = 0
    """Older versions, delete markers and unfinished uploads."""
    is_partial: bool = False
    """True if the counts stopped at a limit, or a part of the trash could not be read."""

    @property
    def are_found(self) -> bool:
        return self.exists or self.trash_copies > 0 or self.versions > 0

    def plus(self, other: Traces) -> Traces:
        """Return the traces of one file, of which `other` tells more."""
        return Traces(
            exists=self.exists or other.exists,
            is_link=self.is_link or other.is_link,
            trash_copies=self.trash_copies + other.trash_copies,
            foreign_copies=self.foreign_copies + other.foreign_copies,
            versions=self.versions + other.versions,
        )

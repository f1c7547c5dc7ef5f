"""Names the permissions that S3 requests need, in the words of AWS and of Google."""

import enum
from collections.abc import Mapping


class Right(enum.Enum):
    """A permission. Its value is its name at AWS, which most stores use too, and its name at Google."""

    LIST = ("s3:ListBucket", "storage.objects.list")
    LIST_VERSIONS = ("s3:ListBucketVersions", "storage.objects.list")
    READ_VERSIONING = ("s3:GetBucketVersioning", "storage.buckets.get")
    READ = ("s3:GetObject", "storage.objects.get")
    WRITE = ("s3:PutObject", "storage.objects.create")
    DELETE = ("s3:DeleteObject", "storage.objects.delete")
    DELETE_VERSION = ("s3:DeleteObjectVersion", "storage.objects.delete")
    LIST_UPLOADS = ("s3:ListBucketMultipartUploads", "storage.multipartUploads.list")
    LIST_PARTS = ("s3:ListMultipartUploadParts", "storage.multipartUploads.listParts")
    ABORT_UPLOAD = ("s3:AbortMultipartUpload", "storage.multipartUploads.abort")

    def spell(self, *, is_google: bool) -> str:
        at_aws, at_google = self.value
        return at_google if is_google else at_aws


_RIGHT_OF_OPERATION = {
    "abort_multipart_upload": Right.ABORT_UPLOAD,
    "delete_object": Right.DELETE,
    "get_bucket_versioning": Right.READ_VERSIONING,
    "get_object": Right.READ,
    "list_generations": Right.LIST,
    "list_multipart_uploads": Right.LIST_UPLOADS,
    "list_object_versions": Right.LIST_VERSIONS,
    "list_objects_v2": Right.LIST,
    "list_parts": Right.LIST_PARTS,
    "put_object": Right.WRITE,
}


def name_needed_rights(operation: str, arguments: Mapping[str, str], *, is_google: bool) -> str:
    """Return the permissions that a request needs, for a message. Return "" if the handler can do without it."""
    if operation not in _RIGHT_OF_OPERATION:
        return ""
    rights = [_RIGHT_OF_OPERATION[operation]]
    if operation == "delete_object" and not is_google:
        if "versionId" in arguments:
            rights = [Right.DELETE_VERSION, Right.DELETE]  # AWS asks for the first, and MinIO for the second
        elif "If-Match" in arguments:
            rights = [Right.DELETE, Right.READ]  # AWS asks for both
    return " and ".join(each.spell(is_google=is_google) for each in rights)

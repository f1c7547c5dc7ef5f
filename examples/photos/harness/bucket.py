"""A program that creates the example's bucket, with versioning, so that a deletion can be undone."""

import boto3
from botocore.config import Config

ATTEMPTS_MAX = 10
"""MinIO listens before it is ready, and answers 503 until then."""

s3 = boto3.client("s3", config=Config(retries={"mode": "standard", "max_attempts": ATTEMPTS_MAX}))
s3.create_bucket(Bucket="media")
s3.put_bucket_versioning(Bucket="media", VersioningConfiguration={"Status": "Enabled"})

"""The places that hold backups, which are directories and S3 buckets, and their encryption."""

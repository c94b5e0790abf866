"""The S3 API over the file store."""

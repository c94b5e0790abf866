"""Hand-written S3 requests that Amazon rejects."""

from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.unit.api.harness import TOKEN
from tests.unit.gateways.s3_harness import code_of, s3, served

__all__ = ["s3", "served"]  # Imported fixtures.

OBJECT = {"Bucket": "docs", "Key": "report"}


def put_without_length(served, url, **headers):
    """Send what `curl -X PUT URL` sends, and return the status and the body."""
    with closing(HTTPConnection("127.0.0.1", served.api.port, timeout=20)) as connection:
        connection.putrequest("PUT", url.removeprefix(served.endpoint))
        for name, value in headers.items():
            connection.putheader(name, value)
        connection.endheaders()
        response = connection.getresponse()
        return response.status, response.read()


def test_put_without_a_length_keeps_the_object(served, s3):
    s3.put_object(**OBJECT, Body=b"kept")
    status, body = put_without_length(served, s3.generate_presigned_url("put_object", OBJECT))
    assert status == 411
    assert b"MissingContentLength" in body
    assert s3.get_object(**OBJECT)["Body"].read() == b"kept"


def test_native_put_without_a_length_keeps_the_file(served, s3):
    s3.put_object(**OBJECT, Body=b"kept")
    status, body = put_without_length(
        served, "/v1/files/content/docs/report", Authorization=f"Bearer {TOKEN}"
    )
    assert status == 400
    assert b"Content-Length" in body
    assert s3.get_object(**OBJECT)["Body"].read() == b"kept"


def test_part_without_a_length_is_rejected(served, s3):
    upload = {**OBJECT, "UploadId": s3.create_multipart_upload(**OBJECT)["UploadId"]}
    status, _ = put_without_length(
        served, s3.generate_presigned_url("upload_part", {**upload, "PartNumber": 1})
    )
    assert status == 411
    assert "Parts" not in s3.list_parts(**upload)


def test_bucket_needs_no_length(served, s3):
    status, _ = put_without_length(served, s3.generate_presigned_url("create_bucket", {"Bucket": "plain"}))
    assert status == 200


@pytest.mark.parametrize(
    ("requested", "code"),
    [
        ("bytes=-3", "InvalidArgument"),
        ("bytes=2-", "InvalidArgument"),
        ("2-4", "InvalidArgument"),
        ("bytes=4-2", "InvalidArgument"),
        ("bytes=0-2,3-5", "InvalidArgument"),
        ("bytes=0-10", "InvalidRange"),
    ],
)
def test_copy_range_needs_its_first_and_last_byte(s3, requested, code):
    s3.put_object(**OBJECT, Body=b"0123456789")
    part = {**OBJECT, "UploadId": s3.create_multipart_upload(**OBJECT)["UploadId"], "PartNumber": 1}
    assert code_of(s3.upload_part_copy, **part, CopySource=OBJECT, CopySourceRange=requested) == (400, code)


@pytest.mark.parametrize("name", ["a.-b", "a-.b"])
def test_bucket_name_is_a_dns_name(s3, name):
    assert code_of(s3.create_bucket, Bucket=name) == (400, "InvalidBucketName")

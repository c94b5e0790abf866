"""Presigned URLs and forms, as boto3 makes them, and S3 errors for requests that are not supported."""

import os
from urllib.parse import parse_qs, urlsplit

import pytest
import urllib3
from botocore import UNSIGNED

from raftos.gateways.s3.form_body import BLOCK_BYTES, MAX_FIELDS_BYTES
from raftos.gateways.s3.gateway import BUCKET, OBJECT, PARTS
from raftos.gateways.s3.xml import Document
from tests.unit.gateways.s3_buckets import bucket, keys_in, personal_client, s3, send, served, tags_of
from tests.unit.gateways.s3_harness import MIB, code_of

__all__ = ["bucket", "s3", "served"]  # Imported fixtures.

BOUNDARY = "boundary"


@pytest.fixture(scope="module")
def v2(served):
    return served.client(signature_version="s3")


def error_of(response):
    return response.status, Document(response.data, "Error").fields["Code"]


def encode(fields, content, filename="a.txt"):
    return urllib3.encode_multipart_formdata([*fields.items(), ("file", (filename, content))], BOUNDARY)[0]


def post(url, body):
    return send("POST", url, body, content_type=f"multipart/form-data; boundary={BOUNDARY}")


def test_version_2_urls_write_read_and_list(v2, bucket):
    at = {"Bucket": bucket, "Key": "a b+ü/(1)~?"}
    described = {"ContentType": "text/x", "Metadata": {"by": "me"}, "Tagging": "k=v"}
    url = v2.generate_presigned_url("put_object", at | described)
    assert send("PUT", url, b"x", content_type="text/x").status == 200
    disposition = 'attachment; filename="a&b.txt"'
    url = v2.generate_presigned_url("get_object", at | {"ResponseContentDisposition": disposition})
    found = send("GET", url)
    assert found.data == b"x"
    assert found.headers["content-disposition"] == disposition
    assert found.headers["content-type"] == "text/x"
    assert found.headers["x-amz-meta-by"] == "me"
    assert b"<Key>k</Key>" in send("GET", v2.generate_presigned_url("get_object_tagging", at)).data
    for listing in ("list_objects", "list_objects_v2", "list_object_versions"):
        assert b"<Size>1</Size>" in send("GET", v2.generate_presigned_url(listing, {"Bucket": bucket})).data


def test_version_2_urls_upload_parts(s3, v2, bucket):
    at = {"Bucket": bucket, "Key": "a"}
    begun = send("POST", v2.generate_presigned_url("create_multipart_upload", at))
    at["UploadId"] = Document(begun.data, "InitiateMultipartUploadResult").fields["UploadId"]
    url = v2.generate_presigned_url("upload_part", at | {"PartNumber": 1})
    parts = [{"PartNumber": 1, "ETag": send("PUT", url, b"x").headers["etag"]}]
    s3.complete_multipart_upload(**at, MultipartUpload={"Parts": parts})
    assert s3.get_object(Bucket=bucket, Key="a")["Body"].read() == b"x"


def test_version_2_header_cannot_be_split_at_another_colon(s3, v2, bucket):
    url = v2.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "a", "Metadata": {"by": "a:b"}})
    assert error_of(send("PUT", url.replace("-by=a%3Ab", "-by%3Aa=b"), b"x")) == (400, "InvalidArgument")
    assert keys_in(s3, bucket) == set()


def test_changed_or_expired_version_2_url_is_rejected(s3, v2, bucket):
    at = {"Bucket": bucket, "Key": "a"}
    url = v2.generate_presigned_url("put_object", at | {"ContentType": "image/png"})
    for response in (
        send("DELETE", url),
        send("PUT", url.replace("/a?", "/b?")),
        send("PUT", url.replace("Expires=", "Expires=1")),
        send("PUT", url, content_type="text/html"),
        send("PUT", url, x_amz_copy_source=f"{bucket}/other"),
        send("PUT", f"{url}&x-amz-copy-source={bucket}/other"),
        send("PUT", f"{url}&tagging"),
    ):
        assert error_of(response) == (403, "SignatureDoesNotMatch")
    assert error_of(send("PUT", v2.generate_presigned_url("put_object", at, -5))) == (403, "AccessDenied")
    assert error_of(send("PUT", url.replace("Expires=", "Expires=x"))) == (403, "AccessDenied")
    assert keys_in(s3, bucket) == set()


@pytest.mark.parametrize("version", ["s3", "s3v4"])
def test_form_stores_a_file_with_metadata_and_tags(served, s3, bucket, version):
    given = {
        "Content-Type": "text/x",
        "x-amz-meta-name": "ü",
        "tagging": "<Tagging><TagSet><Tag><Key>k</Key><Value>a b</Value></Tag></TagSet></Tagging>",
        "success_action_status": "201",
    }
    conditions = [{name: value} for name, value in given.items()]
    form = served.client(signature_version=version).generate_presigned_post(
        bucket, "in/${filename}", given, conditions
    )
    response = post(form["url"], encode(form["fields"], b"x", "C:\\dir\\日本.txt"))
    assert response.status == 201
    assert Document(response.data, "PostResponse").fields["Key"] == "in/日本.txt"
    found = s3.get_object(Bucket=bucket, Key="in/日本.txt")
    assert found["Body"].read() == b"x"
    assert found["ContentType"] == "text/x"
    assert found["Metadata"]["name"].encode("latin-1").decode() == "ü"
    assert tags_of(s3, bucket, "in/日本.txt") == {"k": "a b"}
    other = s3.generate_presigned_post(bucket, "b")["fields"]["policy"]
    changed = encode(form["fields"] | {"policy": other}, b"x")
    assert error_of(post(form["url"], changed)) == (403, "SignatureDoesNotMatch")


def test_file_is_exact_wherever_its_delimiter_falls(s3, bucket):
    form = s3.generate_presigned_post(bucket, "a")
    delimiter = f"\r\n--{BOUNDARY}".encode()
    edge = MAX_FIELDS_BYTES + BLOCK_BYTES - encode(form["fields"], b"").rindex(delimiter)
    for size in (0, 5 * MIB, *range(edge - len(delimiter) - 1, edge + 2, 3)):
        content = (os.urandom(size) + delimiter[:-1])[len(delimiter) - 1 :]
        assert post(form["url"], encode(form["fields"], content)).status == 204
        assert s3.get_object(Bucket=bucket, Key="a")["Body"].read() == content


def test_form_redirects_to_the_signed_address(s3, bucket):
    redirect = {"success_action_redirect": "https://app.example.com/done?id=1"}
    form = s3.generate_presigned_post(bucket, "a", redirect, [dict(redirect)])
    response = post(form["url"], encode(form["fields"], b"x"))
    query = parse_qs(urlsplit(response.headers["location"]).query)
    assert response.status == 303
    assert query == {"id": ["1"], "bucket": [bucket], "key": ["a"], "etag": [response.headers["etag"]]}


def test_form_outside_its_policy_stores_nothing(s3, bucket):
    conditions = [["content-length-range", 2, 4], ["starts-with", "$Content-Type", "image/"]]
    form = s3.generate_presigned_post(bucket, "in/${filename}", {"Content-Type": "image/png"}, conditions)
    url, fields = form["url"], form["fields"]
    good = encode(fields, b"abc")
    for body, expected in (
        (encode(fields, b"a"), (400, "EntityTooSmall")),
        (encode(fields, b"abcde"), (400, "EntityTooLarge")),
        (encode(fields, b"abc", ".."), (400, "InvalidArgument")),
        (encode(fields, b"abc", ""), (400, "InvalidArgument")),
        (encode(fields | {"key": "out/a"}, b"abc"), (403, "AccessDenied")),
        (encode(fields | {"Content-Type": "image/png, text/html"}, b"abc"), (403, "AccessDenied")),
        (encode(fields | {"x-amz-meta-more": "1"}, b"abc"), (403, "AccessDenied")),
        (encode(fields | {"x-amz-checksum-crc32": "AAAAAA=="}, b"abc"), (400, "BadDigest")),
        (encode(fields | {"file": ("b", b"abc")}, b"abc"), (400, "IncorrectNumberOfFilesInPostRequest")),
        (encode({"key": "in/a"}, b"abc"), (403, "AccessDenied")),
        (encode({"x-ignore-a": "x" * MAX_FIELDS_BYTES}, b""), (400, "MaxPostPreDataLengthExceededError")),
        (good[:-10], (400, "MalformedPOSTRequest")),
        (b"", (400, "InvalidArgument")),
    ):
        assert error_of(post(url, body)) == expected
    assert error_of(post(f"{url}2", good)) == (403, "AccessDenied")
    assert error_of(post(f"{url}/in/a", good)) == (405, "MethodNotAllowed")
    expired = s3.generate_presigned_post(bucket, "a", ExpiresIn=-5)["fields"]
    assert error_of(post(url, encode(expired, b"abc"))) == (403, "AccessDenied")
    assert keys_in(s3, bucket) == set()
    assert post(url, good).status == 204


def test_form_has_the_grants_of_its_signer(served, s3):
    s3.create_bucket(Bucket="home")
    ann = personal_client(served, "ann")
    for key, status in (("ann/a", 204), ("bob/a", 403)):
        form = ann.generate_presigned_post("home", key)
        assert post(form["url"], encode(form["fields"], b"x")).status == status


@pytest.mark.slow
def test_unsupported_requests_get_s3_errors(served, s3, v2, bucket):
    assert code_of(v2.list_objects, Bucket=bucket) == (400, "AuthorizationHeaderMalformed")
    anonymous = served.client(signature_version=UNSIGNED)
    assert code_of(anonymous.get_object, Bucket=bucket, Key="a") == (403, "AccessDenied")
    assert code_of(anonymous.list_buckets) == (403, "AccessDenied")

    def redirect(request, **_):
        request.method, request.url = method, f"{served.endpoint}{path}?{part}"

    client = served.client()
    client.meta.events.register("before-sign.s3", redirect)
    for path, table in ((f"/{bucket}", BUCKET), (f"/{bucket}/a", OBJECT)):
        for method in ("PUT", "DELETE"):
            for part in (each for each in PARTS if (method, each) not in table):
                assert code_of(client.list_buckets) == (501, "NotImplemented"), (method, path, part)


def test_every_operation_rejects_a_customer_key(s3, bucket):
    at = {"Bucket": bucket, "Key": "a"}
    s3.put_object(**at, Body=b"x")
    upload = at | {"UploadId": s3.create_multipart_upload(**at)["UploadId"]}
    key = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}
    source_key = {f"CopySource{name}": value for name, value in key.items()}
    for operation, arguments in (
        (s3.get_object, at | key),
        (s3.head_object, at | key),
        (s3.get_object_attributes, at | key | {"ObjectAttributes": ["ETag"]}),
        (s3.upload_part, upload | key | {"PartNumber": 1, "Body": b"x"}),
        (s3.upload_part_copy, upload | source_key | {"PartNumber": 1, "CopySource": f"{bucket}/a"}),
        (s3.complete_multipart_upload, upload | key),
    ):
        assert code_of(operation, **arguments)[0] == 501
    assert "Parts" not in s3.list_parts(**upload)


def test_grant_on_an_object_is_rejected(s3, bucket):
    assert code_of(s3.put_object, Bucket=bucket, Key="a", GrantRead="id=a") == (501, "NotImplemented")


def test_bucket_is_created_with_any_region_and_no_tags(s3, bucket):
    configuration = {"LocationConstraint": "eu-west-1", "Tags": []}
    s3.create_bucket(Bucket=f"{bucket}-2", ACL="private", CreateBucketConfiguration=configuration)
    assert code_of(s3.get_bucket_tagging, Bucket=f"{bucket}-2") == (404, "NoSuchTagSet")

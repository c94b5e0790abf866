"""A host, header or parameter that would change the result of an S3 request is honoured or rejected."""

import hashlib
import re
import socket
import zlib
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest
from botocore.exceptions import ClientError

from raftos.gateways.s3 import listing
from raftos.gateways.s3.addressing import Addressing
from raftos.gateways.s3.call import Call
from raftos.gateways.s3.errors import S3Error
from raftos.node.hostnames import dns_forms
from raftos.state.domains import files
from tests.unit.gateways.s3_harness import MIB, code_of, s3, served

__all__ = ["s3", "served"]  # Imported fixtures.

DOCS = {"Bucket": "docs"}


@pytest.fixture
def at_host(served, s3, monkeypatch):
    """Return a factory of clients for an endpoint's host name. Every name resolves to loopback."""
    resolve = socket.getaddrinfo
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda _host, *rest, **more: resolve("127.0.0.1", *rest, **more)
    )
    return lambda host, style: served.client(host=host, s3={"addressing_style": style}, proxies={})


def contents(s3):
    buckets = [each["Name"] for each in s3.list_buckets()["Buckets"]]
    return {name: s3.list_objects_v2(Bucket=name).get("Contents") for name in buckets}


def read(s3, key):
    return s3.get_object(**DOCS, Key=key)["Body"].read()


@pytest.mark.parametrize("host", ["localhost", "undeclared"])
@pytest.mark.parametrize("bucket", ["docs", "with.dots"])
def test_virtual_hosted_request_is_rejected(s3, at_host, host, bucket):
    for name in (bucket, "other", "empty"):
        s3.create_bucket(Bucket=name)
    s3.put_object(Bucket="other", Key="a", Body=b"other")
    before = contents(s3)
    client = at_host(host, "path")

    def move_bucket_to_host(request, **_):  # boto3 would send a name with dots in path style.
        request.url = re.sub(f"/{bucket}/?", "/", request.url, count=1).replace("//", f"//{bucket}.", 1)
        request.auth_path = None

    client.meta.events.register("before-sign.s3", move_bucket_to_host)
    for key in ("notes.txt", "other/a", "empty", "other/"):
        for call in (
            client.put_object,
            client.get_object,
            client.delete_object,
            client.create_multipart_upload,
        ):
            with pytest.raises(ClientError, match="path-style"):
                call(Bucket=bucket, Key=key)
        assert code_of(client.head_object, Bucket=bucket, Key=key)[0] == 400
    with pytest.raises(ClientError, match="path-style"):
        client.list_objects(Bucket=bucket)
    assert contents(s3) == before


@pytest.mark.parametrize("host", ["localhost", "undeclared"])
def test_virtual_hosted_request_for_a_missing_bucket_is_rejected(s3, at_host, host):
    client = at_host(host, "virtual")
    before = contents(s3)
    for key in ("notes.txt", "docs/notes.txt"):
        for body in (b"", b"hello"):
            with pytest.raises(ClientError, match="path-style"):
                client.put_object(Bucket="missing", Key=key, Body=body)
    assert contents(s3) == before
    with pytest.raises(ClientError, match="path-style"):
        client.list_objects_v2(Bucket="missing")


@pytest.mark.parametrize("host", ["localhost", "docs"])
def test_path_style_works_under_any_name_without_a_dot(s3, at_host, host):
    at_host(host, "path").put_object(**DOCS, Key="named", Body=host.encode())
    assert read(s3, "named") == host.encode()


ADDRESSING = Addressing(["Docs.Example.com", "*.s3.example.com", *dns_forms("raftos-members.shop.svc", "")])


@pytest.mark.parametrize(
    "host",
    [
        "docs.example.COM.:443",
        "raftos.shop",
        "raftos.shop.svc.cluster.local:4001",
        "10.0.0.1:4001",
        "[::1]:4001",
        "[::ffff:10.0.0.1]",
        "db1.",
    ],
)
def test_listed_name_or_address_is_an_endpoint(host):
    ADDRESSING.check(host)


@pytest.mark.parametrize("host", ["a.docs.example.com", "a.s3.example.com", "example.com", "a.10.0.0.1"])
def test_unlisted_name_is_rejected_with_both_remedies(host):
    with pytest.raises(S3Error, match=f"path-style.*{host}.*`names`"):
        ADDRESSING.check(f"{host}:4001")


def test_one_of_concurrent_conditional_deletes_succeeds(s3):
    def delete(etag):
        try:
            return s3.delete_object(**DOCS, Key="claim", IfMatch=etag)["ResponseMetadata"]["HTTPStatusCode"]
        except ClientError as error:
            return error.response["ResponseMetadata"]["HTTPStatusCode"]

    with ThreadPoolExecutor(6) as pool:
        for number in range(10):
            etag = s3.put_object(**DOCS, Key="claim", Body=b"%d" % number)["ETag"]
            assert sorted(pool.map(delete, [etag] * 6)) == [204, *[404] * 5]


def before_commit(monkeypatch, kind, *commands):
    """Apply commands between the gateway's last check and its next command of a kind."""
    commit = Call.commit
    pending = list(commands)

    async def interleave(call, command, answer):
        while isinstance(command, kind) and pending:
            await commit(call, pending.pop(0), dict)
        return await commit(call, command, answer)

    monkeypatch.setattr(Call, "commit", interleave)


def put(s3, key, etag):
    s3.put_object(**DOCS, Key=key, Body=bytes(MIB), IfMatch=etag)


def copy(s3, key, etag, **more):
    s3.copy_object(**DOCS, Key=key, CopySource="docs/source", IfMatch=etag, **more)


def rewrite(s3, key, etag):
    copy(s3, key, etag, ChecksumAlgorithm="SHA256")


def delete(s3, key, etag):
    s3.delete_object(**DOCS, Key=key, IfMatch=etag)


def delete_many(s3, key, etag):
    result = s3.delete_objects(**DOCS, Delete={"Objects": [{"Key": key, "ETag": etag}]})
    for error in result.get("Errors", []):
        raise ClientError({"Error": error}, "DeleteObjects")


def complete(s3, key, etag):
    upload = begin(s3, key)
    part = s3.upload_part(**upload, PartNumber=1, Body=b"part")
    parts = {"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]}
    s3.complete_multipart_upload(**upload, MultipartUpload=parts, IfMatch=etag)


def begin(s3, key, **options):
    return {
        **DOCS,
        "Key": key,
        "UploadId": s3.create_multipart_upload(**DOCS, Key=key, **options)["UploadId"],
    }


@pytest.mark.parametrize("write", [put, copy, rewrite, delete, delete_many, complete])
@pytest.mark.parametrize("replacement", [b"new", b"old"])
def test_condition_applies_to_the_object_at_the_commit(s3, monkeypatch, write, replacement):
    key = f"{write.__name__}-{replacement.decode()}"
    s3.put_object(**DOCS, Key="source", Body=b"source")
    s3.put_object(**DOCS, Key=f"{key}.next", Body=replacement)
    etag = s3.put_object(**DOCS, Key=key, Body=b"old")["ETag"]
    path = f"/docs/{key}"
    writes = files.Commit | files.Copy | files.Remove | files.Join
    # Both objects have version number 1.
    before_commit(monkeypatch, writes, files.Move(path, f"{path}.gone"), files.Move(f"{path}.next", path))
    if replacement == b"old":
        write(s3, key, etag)
        assert code_of(s3.head_object, **DOCS, Key=key, IfMatch=etag)[0] in {404, 412}
    else:
        with pytest.raises(ClientError, match="PreconditionFailed"):
            write(s3, key, etag)
        assert read(s3, key) == b"new"


def test_conditional_delete_loses_to_an_earlier_one(s3, monkeypatch):
    etag = s3.put_object(**DOCS, Key="taken", Body=b"x")["ETag"]
    before_commit(monkeypatch, files.Remove, files.Remove("/docs/taken"))
    assert code_of(s3.delete_object, **DOCS, Key="taken", IfMatch=etag) == (404, "NoSuchKey")


def test_copy_has_the_etag_of_its_contents_when_the_source_is_replaced(s3, monkeypatch):
    s3.put_object(**DOCS, Key="from", Body=b"old")
    s3.put_object(**DOCS, Key="from.next", Body=b"new")
    moves = files.Move("/docs/from", "/docs/from.gone"), files.Move("/docs/from.next", "/docs/from")
    before_commit(monkeypatch, files.Copy, *moves)
    s3.copy_object(**DOCS, Key="to", CopySource="docs/from", MetadataDirective="REPLACE", Metadata={"a": "b"})
    md5 = hashlib.md5(read(s3, "to"), usedforsecurity=False).hexdigest()
    assert s3.head_object(**DOCS, Key="to")["ETag"] == f'"{md5}"'


def test_blocked_key_does_not_count_as_an_existing_object(s3):
    s3.put_object(**DOCS, Key="tree/file", Body=b"x")
    for key in ("tree/file/below", "tree"):
        assert code_of(s3.put_object, **DOCS, Key=key, Body=b"x", IfNoneMatch="*") == (400, "InvalidRequest")


def test_conditional_delete_of_a_folder_is_rejected(s3):
    etag = s3.put_object(**DOCS, Key="folder/")["ETag"]
    assert code_of(s3.delete_object, **DOCS, Key="folder/", IfMatch=etag)[0] == 501


def with_header(served, name, value):
    client = served.client()

    def set_header(request, **_):
        del request.headers[name]
        request.headers[name] = value

    client.meta.events.register("before-sign.s3", set_header)
    return client


@pytest.mark.parametrize(
    ("name", "value"),
    [("Content-MD5", b64encode(bytes(16)).decode()), ("x-amz-checksum-crc32", b64encode(bytes(4)).decode())],
)
def test_bulk_delete_with_a_wrong_digest_deletes_nothing(served, s3, name, value):
    s3.put_object(**DOCS, Key="stays", Body=b"x")
    client = with_header(served, name, value)
    assert code_of(client.delete_objects, **DOCS, Delete={"Objects": [{"Key": "stays"}]}) == (
        400,
        "BadDigest",
    )
    assert read(s3, "stays") == b"x"


def test_write_with_a_time_condition_is_rejected(served, s3):
    client = with_header(served, "If-Unmodified-Since", "Thu, 01 Jan 2015 00:00:00 GMT")
    for call in (client.put_object, client.delete_object):
        assert code_of(call, **DOCS, Key="timed")[0] == 501


def test_repeated_header_is_signed_as_one_list(served, s3):
    s3.put_object(**DOCS, Key="sized", Body=b"abc")
    client = with_header(served, "x-amz-object-attributes", "ETag,ObjectSize")
    sent = []
    client.meta.events.register("before-send.s3", lambda request, **_: sent.append(request))
    client.get_object_attributes(**DOCS, Key="sized", ObjectAttributes=["ETag"])
    with closing(HTTPConnection("127.0.0.1", served.api.port, timeout=10)) as connection:
        connection.putrequest("GET", "/docs/sized?attributes")
        for name, value in sent[0].headers.items():
            for each in ("ETag", "ObjectSize") if name == "x-amz-object-attributes" else (value,):
                connection.putheader(name, each)
        connection.endheaders()
        body = connection.getresponse().read()
    assert b"<ETag>" in body
    assert b"<ObjectSize>3<" in body


def test_bucket_listing_is_complete_or_rejected(s3, monkeypatch):
    for name in ("one", "two"):
        s3.create_bucket(Bucket=name)
    monkeypatch.setattr(listing, "MAX_KEYS", 1)
    names = s3.list_buckets()["Buckets"]
    assert len(names) >= 3
    monkeypatch.setattr(listing, "MAX_BUCKETS", 2)
    assert code_of(s3.list_buckets) == (400, "InvalidRequest")
    pages = s3.get_paginator("list_buckets").paginate(PaginationConfig={"PageSize": 2})
    assert [each for page in pages for each in page["Buckets"]] == names


def test_checksums_of_parts_must_fit_their_upload(s3):
    upload = begin(s3, "parts", ChecksumAlgorithm="CRC32")
    part = {**upload, "PartNumber": 1, "Body": b"x"}
    assert code_of(s3.upload_part, **part, ChecksumAlgorithm="SHA256") == (400, "InvalidRequest")
    listed = {"PartNumber": 1, "ETag": s3.upload_part(**part, ChecksumAlgorithm="CRC32")["ETag"]}
    finish = s3.complete_multipart_upload
    wrong = {"Parts": [{**listed, "ChecksumSHA256": b64encode(bytes(32)).decode()}]}
    assert code_of(finish, **upload, MultipartUpload=wrong) == (400, "InvalidPart")
    right = {"Parts": [{**listed, "ChecksumCRC32": b64encode(zlib.crc32(b"x").to_bytes(4)).decode()}]}
    assert code_of(finish, **upload, MultipartUpload=right, ChecksumType="FULL_OBJECT") == (400, "BadDigest")
    assert finish(**upload, MultipartUpload=right, ChecksumType="COMPOSITE")["ChecksumCRC32"].endswith("-1")
    assert code_of(s3.create_multipart_upload, **DOCS, Key="parts", ChecksumType="COMPOSITE")[0] == 400


def test_options_are_not_ignored(s3):
    key = {**DOCS, "Key": "options"}
    s3.put_object(**key, Body=b"abc", ExpectedBucketOwner=s3.list_buckets()["Owner"]["ID"])
    assert code_of(s3.delete_object, **key, ExpectedBucketOwner="111122223333") == (403, "AccessDenied")
    assert code_of(s3.get_object_attributes, **key, ObjectAttributes=["ETag"], VersionId="7")[0] == 404
    assert code_of(s3.get_object, **key, Range="bytes=0-0", PartNumber=1) == (400, "InvalidRequest")
    copied = {**DOCS, "Key": "copied", "CopySource": "docs/options"}
    assert code_of(s3.copy_object, **copied, ExpectedSourceBucketOwner="111122223333")[0] == 403
    assert code_of(s3.copy_object, **copied, MetadataDirective="MERGE") == (400, "InvalidArgument")
    assert code_of(s3.copy_object, **copied, TaggingDirective="MERGE") == (400, "InvalidArgument")


def test_weak_etag_revalidates_a_cached_object(s3):
    key = {**DOCS, "Key": "cached"}
    weak = "W/" + s3.put_object(**key, Body=b"x", CacheControl="max-age=60")["ETag"]
    with pytest.raises(ClientError) as caught:
        s3.get_object(**key, IfNoneMatch=weak)
    response = caught.value.response["ResponseMetadata"]
    assert response["HTTPStatusCode"] == 304
    assert response["HTTPHeaders"]["cache-control"] == "max-age=60"
    assert code_of(s3.get_object, **key, IfMatch=weak)[0] == 412

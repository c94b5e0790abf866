"""The S3 gateway, tested with boto3 against one member with real sockets and a real disk."""

from __future__ import annotations

import asyncio
import hashlib
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from io import BytesIO
from typing import Any
from urllib.parse import urlsplit

import pytest
import urllib3
from botocore.exceptions import ClientError

from raftos.client import Client
from raftos.gateways.s3.call import Call
from raftos.gateways.s3.gateway import PARTS
from raftos.gateways.s3.xml import Document, Malformed, render
from raftos.state.domains.files import FilePart, Open, Segment, copies_of
from tests.unit.api.harness import TOKEN
from tests.unit.files.harness import held
from tests.unit.gateways.s3_harness import MIB, Served, code_of, s3, served
from tests.waiting import until

__all__ = ["s3", "served"]  # Imported fixtures.


def test_object_can_be_put_read_listed_and_deleted(s3: Any) -> None:
    body = bytes(range(256)) * 100
    put = s3.put_object(
        Bucket="docs",
        Key="a/b c+ü",
        Body=body,
        ContentType="text/x",
        CacheControl="max-age=5",
        Metadata={"m": "1"},
    )
    assert put["ETag"] == f'"{hashlib.md5(body, usedforsecurity=False).hexdigest()}"'
    got = s3.get_object(Bucket="docs", Key="a/b c+ü")
    assert got["Body"].read() == body
    assert got["ContentType"] == "text/x"
    assert got["CacheControl"] == "max-age=5"
    assert got["Metadata"] == {"m": "1"}
    assert s3.get_object(Bucket="docs", Key="a/b c+ü", Range="bytes=5-9")["Body"].read() == body[5:10]
    assert s3.head_object(Bucket="docs", Key="a/b c+ü")["ContentLength"] == len(body)
    assert [each["Key"] for each in s3.list_objects_v2(Bucket="docs")["Contents"]] == ["a/b c+ü"]
    assert code_of(s3.delete_bucket, Bucket="docs") == (409, "BucketNotEmpty")
    s3.delete_objects(Bucket="docs", Delete={"Objects": [{"Key": "a/b c+ü"}, {"Key": "none"}]})
    assert code_of(s3.get_object, Bucket="docs", Key="a/b c+ü") == (404, "NoSuchKey")
    s3.delete_bucket(Bucket="docs")
    assert code_of(s3.get_object, Bucket="docs", Key="a") == (404, "NoSuchBucket")


def test_implicit_bucket_survives_deleting_its_last_object(s3: Any, served: Served) -> None:
    listed = {"Objects": [{"Key": "a/b"}]}
    with Client([served.endpoint], token=TOKEN) as own:
        for delete in (partial(s3.delete_object, Key="a/b"), partial(s3.delete_objects, Delete=listed)):
            own.files.put("/made/a/b", b"x")
            delete(Bucket="made")
            assert s3.list_objects_v2(Bucket="made")["KeyCount"] == 0
            s3.delete_bucket(Bucket="made")


def test_only_one_concurrent_if_none_match_put_succeeds(s3: Any) -> None:
    """Terraform and restic use this as a lock."""

    def put(number: int) -> str:
        try:
            s3.put_object(Bucket="docs", Key="lock", Body=b"%d" % number, IfNoneMatch="*")
        except ClientError as error:
            return str(error.response["Error"]["Code"])
        return "won"

    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(put, range(8))) == ["PreconditionFailed"] * 7 + ["won"]
    s3.delete_object(Bucket="docs", Key="lock")


def test_if_match_is_rechecked_after_a_large_body(s3: Any, served: Served) -> None:
    """A re-created object can have the same version number by then."""
    seen = s3.put_object(Bucket="docs", Key="a", Body=b"old")["ETag"]

    class Slow(BytesIO):
        def read(self, size: int | None = -1) -> bytes:
            if not self.tell():
                s3.delete_object(Bucket="docs", Key="a")
                served.expire()
                s3.put_object(Bucket="docs", Key="a", Body=b"other")
            return super().read(size)

    put = served.client(as_over_tls=True).put_object
    refused = code_of(put, Bucket="docs", Key="a", Body=Slow(bytes(MIB)), IfMatch=seen)
    assert refused == (412, "PreconditionFailed")
    assert s3.get_object(Bucket="docs", Key="a")["Body"].read() == b"other"
    s3.delete_object(Bucket="docs", Key="a")


def test_multipart_upload_creates_an_object(s3: Any) -> None:
    """Completion is idempotent, and parts can be read individually."""
    first, second = b"a" * (5 * MIB), b"b" * MIB
    upload = s3.create_multipart_upload(Bucket="docs", Key="big", Metadata={"m": "1"})["UploadId"]
    named = {"Bucket": "docs", "Key": "big", "UploadId": upload}
    etags = [
        s3.upload_part(**named, PartNumber=number, Body=body)["ETag"]
        for number, body in ((2, second), (1, first))
    ]
    parts = [{"PartNumber": 1, "ETag": etags[1]}, {"PartNumber": 2, "ETag": etags[0]}]
    wrong = [{"PartNumber": 1, "ETag": etags[0]}]
    assert code_of(s3.complete_multipart_upload, **named, MultipartUpload={"Parts": wrong}) == (
        400,
        "InvalidPart",
    )
    whole = s3.complete_multipart_upload(**named, MultipartUpload={"Parts": parts})
    assert s3.complete_multipart_upload(**named, MultipartUpload={"Parts": parts})["ETag"] == whole["ETag"]
    got = s3.get_object(Bucket="docs", Key="big")
    assert got["Body"].read() == first + second
    assert got["ETag"] == whole["ETag"]
    assert got["Metadata"] == {"m": "1"}
    assert s3.get_object(Bucket="docs", Key="big", PartNumber=2)["Body"].read() == second
    assert (
        s3.get_object(Bucket="docs", Key="big", Range=f"bytes={5 * MIB - 1}-{5 * MIB}")["Body"].read()
        == b"ab"
    )
    s3.delete_object(Bucket="docs", Key="big")


def test_recreated_multipart_object_has_a_new_http_etag(s3: Any, served: Served) -> None:
    """Otherwise a resumed download could mix the bytes of two objects."""

    def join(body: bytes) -> None:
        named = {"Bucket": "docs", "Key": "parts"}
        named["UploadId"] = s3.create_multipart_upload(**named)["UploadId"]
        part = {"PartNumber": 1, "ETag": s3.upload_part(**named, PartNumber=1, Body=body)["ETag"]}
        s3.complete_multipart_upload(**named, MultipartUpload={"Parts": [part]})

    url, known = f"{served.endpoint}/v1/files/content/docs/parts", {"Authorization": f"Bearer {TOKEN}"}
    with urllib3.PoolManager() as pool:
        join(b"one")
        etag = pool.request("GET", url, headers=known).headers["ETag"]
        assert pool.request("GET", url, headers={**known, "If-None-Match": etag}).status == 304
        s3.delete_object(Bucket="docs", Key="parts")
        served.expire()
        join(b"two")
        assert pool.request("GET", url, headers={**known, "If-None-Match": etag}).data == b"two"
    s3.delete_object(Bucket="docs", Key="parts")


def test_completion_verifies_part_checksums_and_total_size(s3: Any) -> None:
    """ETags are computed from the received bytes, so they cannot reveal loss in transit."""
    named = {"Bucket": "docs", "Key": "parts"}
    named["UploadId"] = s3.create_multipart_upload(**named, ChecksumAlgorithm="CRC32")["UploadId"]
    part = s3.upload_part(**named, PartNumber=1, Body=b"hello")
    right = {"PartNumber": 1, "ETag": part["ETag"], "ChecksumCRC32": part["ChecksumCRC32"]}
    wrong = {"Parts": [{**right, "ChecksumCRC32": "AAAAAA=="}]}
    complete = s3.complete_multipart_upload
    assert code_of(complete, **named, MultipartUpload=wrong) == (400, "InvalidPart")
    parts = {"Parts": [right]}
    assert code_of(complete, **named, MultipartUpload=parts, MpuObjectSize=6) == (400, "InvalidRequest")
    complete(**named, MultipartUpload=parts, MpuObjectSize=5)
    s3.delete_object(Bucket="docs", Key="parts")


def test_part_can_be_resent_during_completion(s3: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens when the response to the first upload of the part was lost."""
    named = {"Bucket": "docs", "Key": "parts"}
    named["UploadId"] = s3.create_multipart_upload(**named)["UploadId"]
    send = partial(s3.upload_part, **named, PartNumber=1, Body=b"hello")
    parts = [{"PartNumber": 1, "ETag": send()["ETag"]}]
    read, late = Call.parts_of, iter([send])

    async def read_before_it_comes(call: Call, content: int) -> dict[int, FilePart]:
        there = await read(call, content)
        for each in late:
            await asyncio.to_thread(each)
        return there

    monkeypatch.setattr(Call, "parts_of", read_before_it_comes)
    s3.complete_multipart_upload(**named, MultipartUpload={"Parts": parts})
    assert s3.get_object(Bucket="docs", Key="parts")["Body"].read() == b"hello"
    s3.delete_object(Bucket="docs", Key="parts")


def test_each_part_is_read_with_its_own_checksum(s3: Any) -> None:
    """This holds with gaps in the part numbers; boto3 verifies the checksums."""
    named, sent = {"Bucket": "docs", "Key": "parts"}, {2: b"a" * (5 * MIB), 3: b"b" * (5 * MIB), 7: b"c"}
    upload = s3.create_multipart_upload(**named, ChecksumAlgorithm="CRC32")["UploadId"]
    parts = [
        {
            "PartNumber": number,
            "ETag": s3.upload_part(**named, UploadId=upload, PartNumber=number, Body=body)["ETag"],
        }
        for number, body in sent.items()
    ]
    s3.complete_multipart_upload(**named, UploadId=upload, MultipartUpload={"Parts": parts})
    for place, body in enumerate(sent.values(), 1):
        got = s3.get_object(**named, PartNumber=place)
        assert "ChecksumCRC32" in got
        assert got["Body"].read() == body
    s3.delete_object(**named)


@pytest.mark.parametrize("size", [0, 1_000, 5 * MIB])
def test_copy_gets_the_replication_factor_of_its_folder(s3: Any, served: Served, size: int) -> None:
    s3.create_bucket(Bucket="scratch")
    with Client([served.endpoint], token=TOKEN) as own:
        own.files.set("/scratch", copies=1)
    body, ask = bytes(size), served.api.files.groups.ask
    put = s3.put_object(Bucket="scratch", Key="a", Body=body, Metadata={"m": "1"})
    copied = s3.copy_object(Bucket="docs", Key="a", CopySource="scratch/a")["CopyObjectResult"]
    opened = served.run(ask(Open("/docs/a")))
    [piece] = opened.segments
    groups = served.run(ask(Segment(piece.content, piece.number))).groups
    assert {copies_of(each) for each in (opened.group, *groups)} == {3}
    got = s3.get_object(Bucket="docs", Key="a")
    assert got["Body"].read() == body
    assert got["Metadata"] == {"m": "1"}
    assert put["ETag"] == copied["ETag"] == got["ETag"]
    s3.delete_object(Bucket="docs", Key="a")
    s3.delete_object(Bucket="scratch", Key="a")


def test_copy_source_may_be_unencoded(s3: Any, served: Served) -> None:
    """boto3 percent-encodes it, but not every client does."""
    s3.put_object(Bucket="docs", Key="日本 ü", Body=b"x")
    client = served.client()
    client.meta.events.register("before-sign.s3.CopyObject", _set_unencoded_source)
    client.copy_object(Bucket="docs", Key="copy", CopySource="docs/other")
    assert s3.get_object(Bucket="docs", Key="copy")["Body"].read() == b"x"
    for key in ("copy", "日本 ü"):
        s3.delete_object(Bucket="docs", Key=key)


def _set_unencoded_source(request: Any, **_: object) -> None:
    request.headers.replace_header("x-amz-copy-source", "docs/日本 ü")


def test_object_tagging_returns_an_empty_set(s3: Any) -> None:
    """Some clients read the tags before a copy, and abort on an error."""
    s3.put_object(Bucket="docs", Key="a", Body=b"x")
    assert s3.get_object_tagging(Bucket="docs", Key="a")["TagSet"] == []
    for directive in ("COPY", "REPLACE"):
        s3.copy_object(Bucket="docs", Key="b", CopySource="docs/a", TaggingDirective=directive)
    s3.delete_object(Bucket="docs", Key="b")
    assert code_of(s3.get_object_tagging, Bucket="docs", Key="none") == (404, "NoSuchKey")
    s3.delete_object(Bucket="docs", Key="a")


def test_key_ending_in_a_slash_creates_a_folder(s3: Any, served: Served) -> None:
    """The body must be empty, though it may have chunk framing and a checksum."""
    for client in (s3, served.client(as_over_tls=True)):
        client.put_object(Bucket="docs", Key="empty/")
        assert [each["Key"] for each in s3.list_objects_v2(Bucket="docs")["Contents"]] == ["empty/"]
        assert code_of(client.put_object, Bucket="docs", Key="other/", Body=b"x") == (400, "InvalidArgument")
        s3.delete_object(Bucket="docs", Key="empty/")


def test_invalid_request_gets_an_s3_code_and_changes_nothing(s3: Any) -> None:
    s3.put_object(Bucket="docs", Key="file", Body=b"x")
    for key in ("a//b", "../x", "file/below", "x" * 300):
        status, _ = code_of(s3.put_object, Bucket="docs", Key=key, Body=b"y")
        assert status == 400, key
    put = {"Bucket": "docs", "Key": "k", "Body": b"y"}
    assert code_of(s3.put_object, **put, ContentMD5="1B2M2Y8AsgTpgAmY7PhCfg==") == (400, "BadDigest")
    assert code_of(s3.put_object, **put, ServerSideEncryption="AES256") == (501, "NotImplemented")
    assert code_of(s3.put_bucket_acl, Bucket="docs", ACL="public-read") == (501, "NotImplemented")
    assert [each["Key"] for each in s3.list_objects_v2(Bucket="docs")["Contents"]] == ["file"]
    assert code_of(s3.list_objects_v2, Bucket="docs", ContinuationToken="b3RoZXIvYQ==") == (
        400,
        "InvalidArgument",
    )
    s3.delete_object(Bucket="docs", Key="file")


def test_unsupported_delete_condition_keeps_the_object(s3: Any) -> None:
    s3.put_object(Bucket="docs", Key="a", Body=b"new")
    for condition in ({"IfMatchSize": 1}, {"IfMatchLastModifiedTime": 1}):
        assert code_of(s3.delete_object, Bucket="docs", Key="a", **condition) == (501, "NotImplemented")
    for item in ({"Size": 1}, {"LastModifiedTime": 1}):
        answer = s3.delete_objects(Bucket="docs", Delete={"Objects": [{"Key": "a", **item}]})
        assert [each["Code"] for each in answer["Errors"]] == ["NotImplemented"]
    assert s3.get_object(Bucket="docs", Key="a")["Body"].read() == b"new"
    s3.delete_object(Bucket="docs", Key="a")


def test_every_s3_subresource_is_recognized(s3: Any) -> None:
    """Otherwise DeleteObjectAnnotation, for example, would be handled as DeleteObject."""
    operations = [
        s3.meta.service_model.operation_model(name) for name in s3.meta.service_model.operation_names
    ]
    queries = {urlsplit(each.http["requestUri"]).query.split("&")[0] for each in operations}
    assert queries - PARTS == {"", "list-type=2"}
    s3.put_object(Bucket="docs", Key="a", Body=b"x")
    note = {"Bucket": "docs", "Key": "a", "AnnotationName": "n"}
    assert code_of(s3.put_object_annotation, **note, AnnotationPayload=b"y") == (501, "NotImplemented")
    assert code_of(s3.delete_object_annotation, **note) == (501, "NotImplemented")
    assert s3.get_object(Bucket="docs", Key="a")["Body"].read() == b"x"
    s3.delete_object(Bucket="docs", Key="a")


def test_every_checksum_is_verified_or_rejected(s3: Any, served: Served) -> None:
    """This includes new algorithms, and a trailer that is announced but missing."""
    put = {"Bucket": "docs", "Key": "a", "Body": b"x"}
    assert code_of(s3.put_object, **put, ChecksumSHA512="AAAA") == (400, "BadDigest")
    assert code_of(s3.put_object, **put, ChecksumXXHASH64="AAAA") == (501, "NotImplemented")
    client = served.client(as_over_tls=True)
    assert "ChecksumSHA512" in client.put_object(**put, ChecksumAlgorithm="SHA512")
    client.meta.events.register("before-send.s3", _leave_trailer_out)
    assert code_of(client.put_object, **put) == (400, "MalformedTrailerError")
    s3.delete_object(Bucket="docs", Key="a")


def _leave_trailer_out(request: Any, **_: object) -> None:
    request.body = b"1\r\nx\r\n0\r\n\r\n"


def test_conditional_put_of_a_folder_is_rejected(s3: Any) -> None:
    """Creating a folder is idempotent, so it cannot serve as a lock."""
    put = {"Bucket": "docs", "Key": "lock/", "IfNoneMatch": "*"}
    assert code_of(s3.put_object, **put) == (501, "NotImplemented")


def test_bucket_with_object_lock_is_rejected(s3: Any) -> None:
    request = {"Bucket": "locked", "ObjectLockEnabledForBucket": True}
    assert code_of(s3.create_bucket, **request) == (501, "NotImplemented")
    assert code_of(s3.head_bucket, Bucket="locked") == (404, "404")


def test_s3_keys_have_the_role_and_lifetime_of_their_login(s3: Any, served: Served) -> None:
    s3.put_object(Bucket="docs", Key="a", Body=b"x")
    with Client([served.endpoint], token=TOKEN) as admin:
        made = admin.access.create_token("viewer", policies=["unrestricted"])
        viewer = served.client(made.token)
        assert viewer.get_object(Bucket="docs", Key="a")["Body"].read() == b"x"
        assert code_of(viewer.put_object, Bucket="docs", Key="a", Body=b"y") == (403, "AccessDenied")
        assert code_of(viewer.delete_object, Bucket="docs", Key="a") == (403, "AccessDenied")
        admin.access.revoke_token(made.id)
    assert code_of(viewer.get_object, Bucket="docs", Key="a") == (403, "InvalidAccessKeyId")
    s3.delete_object(Bucket="docs", Key="a")


def test_metadata_in_a_presigned_url_is_stored(s3: Any, served: Served) -> None:
    """Some clients sign metadata into the URL, so that a browser need not send it."""
    client = served.client(signature_version="s3v4")

    def put(**params: str) -> int:
        client.meta.events.register_first("before-sign.s3.PutObject", say := partial(_add_params, params))
        url = client.generate_presigned_url("put_object", {"Bucket": "docs", "Key": "a"})
        client.meta.events.unregister("before-sign.s3.PutObject", say)
        with urllib3.PoolManager() as pool:
            return pool.request("PUT", url, body=b"x").status

    # The checksum is for an empty body, since there was none at signing time.
    assert put(**{"x-amz-meta-by": "me", "x-amz-checksum-crc32": "AAAAAA=="}) == 200
    assert s3.get_object(Bucket="docs", Key="a")["Metadata"] == {"by": "me"}
    assert put(**{"x-amz-server-side-encryption": "AES256"}) == 501
    s3.delete_object(Bucket="docs", Key="a")


def _add_params(params: dict[str, str], request: Any, **_: object) -> None:
    request.params.update(params)


def test_xml_with_a_doctype_or_bad_structure_is_rejected() -> None:
    """Entity expansion could exhaust memory."""
    bomb = b'<!DOCTYPE d [<!ENTITY a "aaaa">]><Delete><Object><Key>&a;</Key></Object></Delete>'
    for body in (bomb, bomb.decode().encode("utf-16"), b"<Delete>", b"<Other/>", b"<Delete>" + b"<a>" * 99):
        with pytest.raises(Malformed):
            Document(body, "Delete")
    assert Document(b"<Delete><Object><Key>a&amp;b</Key></Object></Delete>", "Delete").items == [
        {"Key": "a&b"}
    ]


def test_characters_invalid_in_xml_are_replaced(s3: Any) -> None:
    """One such character would make a whole listing or error unparsable."""
    listed = render("Keys", [("First", "a\uffff\ufffe"), ("Second", "b\r\n")])
    assert Document(listed, "Keys").fields == {"First": "a\ufffd\ufffd", "Second": "b\r\n"}
    assert code_of(s3.get_object, Bucket="docs", Key="a\0\x1f") == (404, "NoSuchKey")


def test_copy_refused_by_a_quota_returns_its_buffers(served: Served, s3: Any) -> None:
    s3.put_object(Bucket="docs", Key="big", Body=bytes(9 * MIB))
    s3.create_bucket(Bucket="quota")
    with Client([served.endpoint], token=TOKEN) as client:
        client.files.set("/quota", quota_bytes=MIB)
    target = {"Bucket": "quota", "Key": "big"}
    target["UploadId"] = s3.create_multipart_upload(**target)["UploadId"]
    assert code_of(s3.upload_part_copy, **target, PartNumber=1, CopySource="docs/big")[1] == "QuotaExceeded"
    served.run(until(lambda: held(served.api) == (0, 0)))
    s3.abort_multipart_upload(**target)
    s3.delete_bucket(Bucket="quota")
    s3.delete_object(Bucket="docs", Key="big")

"""Details of Amazon S3's behaviour that clients depend on."""

import hashlib
from base64 import b64encode

from raftos.state.domains.files import Mkdir, Move
from raftos.state.features import required_level
from tests.unit.gateways.s3_harness import MIB, code_of, s3, served

__all__ = ["s3", "served"]  # Imported fixtures.


def test_folder_keys_act_as_empty_objects(s3):
    bucket = {"Bucket": "markers"}
    s3.create_bucket(**bucket)
    s3.put_object(**bucket, Key="a/b/")
    for key in ("c/d/", "plain"):
        s3.copy_object(**bucket, Key=key, CopySource="markers/a/b/")
        assert s3.get_object_tagging(**bucket, Key=key)["TagSet"] == []
        assert s3.get_object(**bucket, Key=key)["Body"].read() == b""
    s3.put_object(**bucket, Key="plain", Body=b"x")
    assert code_of(s3.copy_object, **bucket, Key="e/", CopySource="markers/plain")[0] == 400
    keys = [each["Key"] for each in s3.list_objects_v2(**bucket)["Contents"]]
    assert keys == ["a/b/", "c/d/", "plain"]
    for key in keys:
        s3.delete_object(**bucket, Key=key)
    s3.delete_bucket(**bucket)
    assert code_of(s3.get_bucket_lifecycle_configuration, **bucket) == (404, "NoSuchBucket")


def test_get_has_the_listed_time_and_no_cache_control(s3):
    s3.put_object(Bucket="docs", Key="timed", Body=b"x")
    [listed] = s3.list_objects_v2(Bucket="docs", Prefix="timed")["Contents"]
    got = s3.get_object(Bucket="docs", Key="timed")
    assert got["Body"].read() == b"x"
    assert got["LastModified"] == listed["LastModified"]
    assert "CacheControl" not in got


def test_key_limit_excludes_the_bucket(s3):
    bucket, key = "b" * 63, "/".join(["k" * 204] * 5)
    s3.create_bucket(Bucket=bucket)
    s3.put_object(Bucket=bucket, Key=key, Body=b"x")
    assert s3.get_object(Bucket=bucket, Key=key)["Body"].read() == b"x"
    s3.delete_object(Bucket=bucket, Key=key)
    assert code_of(s3.put_object, Bucket="docs", Key=f"{key}k") == (400, "KeyTooLongError")
    commands = Mkdir("/a"), Mkdir("/a", keep_parents=False), Move("/a", f"/docs/{key}")
    assert list(map(required_level, commands)) == [2, 4, 4]


def test_uploads_are_paged_grouped_and_deleted_with_their_bucket(s3):
    bucket = {"Bucket": "uploads"}
    s3.create_bucket(**bucket)
    ids = [
        s3.create_multipart_upload(**bucket, Key=key)["UploadId"]
        for key in ("a", "a", "a", "d/1", "d/2", "e f")
    ]
    s3.abort_multipart_upload(**bucket, Key="a", UploadId=ids[0])
    for marker, rest in ((ids[0], ids[1:]), (ids[1], ids[2:]), ("", ids[3:])):
        listed = s3.list_multipart_uploads(**bucket, KeyMarker="a", UploadIdMarker=marker)
        assert [each["UploadId"] for each in listed["Uploads"]] == rest
    pages = s3.get_paginator("list_multipart_uploads").paginate(**bucket, Delimiter="/", MaxUploads=1)
    assert list(pages.search("Uploads[].Key || CommonPrefixes[].Prefix")) == ["a", "a", "d/", "e f"]
    assert s3.list_multipart_uploads(**bucket, EncodingType="url")["Uploads"][-1]["Key"] == "e%20f"
    s3.delete_bucket(**bucket)
    s3.create_bucket(**bucket)
    assert "Uploads" not in s3.list_multipart_uploads(**bucket)


def test_copies_and_parts_report_checksums(s3):
    body, target = bytes(5 * MIB), {"Bucket": "docs", "Key": "summed"}
    checksum = {"ChecksumSHA256": b64encode(hashlib.sha256(body).digest()).decode()}
    s3.put_object(Bucket="docs", Key="zeros", Body=body)
    copied = s3.copy_object(**target, CopySource="docs/zeros", ChecksumAlgorithm="SHA256")
    assert copied["CopyObjectResult"].items() >= checksum.items()
    assert s3.head_object(**target, ChecksumMode="ENABLED").items() >= checksum.items()
    upload = s3.create_multipart_upload(**target, ChecksumAlgorithm="SHA256")["UploadId"]
    parts = []
    for number in (1, 2):
        part = s3.upload_part_copy(**target, UploadId=upload, PartNumber=number, CopySource="docs/zeros")
        assert part["CopyPartResult"].items() >= checksum.items()
        parts.append({"PartNumber": number, "ETag": part["CopyPartResult"]["ETag"], **checksum})
    s3.complete_multipart_upload(**target, UploadId=upload, MultipartUpload={"Parts": parts})
    for after in (0, 1):
        page = s3.get_object_attributes(
            **target, ObjectAttributes=["ObjectParts"], MaxParts=1, PartNumberMarker=after
        )["ObjectParts"]
        assert page["Parts"] == [{"PartNumber": after + 1, "Size": len(body), **checksum}]
        assert page["TotalPartsCount"] == 2
        assert page["IsTruncated"] == (not after)


def test_path_may_be_signed_as_it_is_sent(s3):
    def unescape(request, **_):
        request.url = request.url.replace("%2B", "+")

    s3.meta.events.register("before-sign.s3.PutObject", unescape)
    s3.put_object(Bucket="docs", Key="c++", Body=b"x")
    assert s3.get_object(Bucket="docs", Key="c++")["Body"].read() == b"x"

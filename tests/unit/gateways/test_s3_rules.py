"""Object tags, CORS rules and lifecycle rules, through boto3."""

from email.utils import parsedate_to_datetime
from functools import partial

import pytest
from botocore import UNSIGNED

from raftos.client import Client
from tests.unit.api.harness import TOKEN
from tests.unit.gateways.s3_buckets import bucket, personal_client, s3, send, served, tags_of
from tests.unit.gateways.s3_harness import code_of

__all__ = ["bucket", "s3", "served"]  # Imported fixtures.

APP = "https://app.example.com"
CORS = {"AllowedOrigins": ["https://*.example.com"], "AllowedMethods": ["GET", "PUT"]}
EXPIRY = {"ID": "old logs", "Filter": {"Prefix": "logs/"}, "Status": "Enabled", "Expiration": {"Days": 2}}


def tag_set(*pairs):
    return {"TagSet": [{"Key": key, "Value": value} for key, value in pairs]}


def set_cors(s3, bucket, *rules):
    s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": list(rules)})


def set_lifecycle(s3, bucket, *rules):
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": list(rules)})


def test_tags_change_without_a_new_version(served, s3, bucket):
    at = {"Bucket": bucket, "Key": "a"}
    s3.put_object(**at, Body=b"x", Metadata={"m": "1"}, Tagging="a=b+c&%C3%BC=%26&empty")
    assert tags_of(s3, bucket, "a") == {"a": "b c", "ü": "&", "empty": ""}
    served.client(as_over_tls=True).put_object_tagging(**at, Tagging=tag_set(("<k>", " v ")))
    assert tags_of(s3, bucket, "a") == {"<k>": " v "}
    found = s3.get_object(**at)
    assert found["Body"].read() == b"x"
    assert found["TagCount"] == 1
    assert found["Metadata"] == {"m": "1"}
    s3.delete_object_tagging(**at)
    assert tags_of(s3, bucket, "a") == {}
    with Client([served.endpoint], token=TOKEN) as client:
        assert client.files.stat(f"/{bucket}/a").version == 1
    s3.put_object(**at, Tagging="")
    assert code_of(s3.delete_object_tagging, Bucket=bucket, Key="none") == (404, "NoSuchKey")


@pytest.mark.parametrize("metadata", ["COPY", "REPLACE"])
def test_copy_keeps_or_replaces_tags_whatever_happens_to_metadata(s3, bucket, metadata):
    s3.put_object(Bucket=bucket, Key="a", Body=b"x", Tagging="old=1")
    copy = partial(s3.copy_object, Bucket=bucket, CopySource=f"{bucket}/a", MetadataDirective=metadata)
    copy(Key="kept", Tagging="new=2")
    copy(Key="replaced", Tagging="new=2", TaggingDirective="REPLACE")
    assert tags_of(s3, bucket, "kept") == {"old": "1"}
    assert tags_of(s3, bucket, "replaced") == {"new": "2"}


def test_multipart_upload_keeps_its_tags(s3, bucket):
    at = {"Bucket": bucket, "Key": "a"}
    at["UploadId"] = s3.create_multipart_upload(**at, Tagging="k=v")["UploadId"]
    etag = s3.upload_part(**at, PartNumber=1, Body=b"x")["ETag"]
    s3.complete_multipart_upload(**at, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    assert tags_of(s3, bucket, "a") == {"k": "v"}


def test_invalid_tags_change_nothing(s3, bucket):
    at = {"Bucket": bucket, "Key": "a"}
    s3.put_object(**at, Tagging="k=v")
    many = [(str(number), "") for number in range(11)]
    for pairs in (many, [("k" * 129, "")], [("k", "v" * 257)], [("k", "1"), ("k", "2")], [("k", "a\nb")]):
        assert code_of(s3.put_object_tagging, **at, Tagging=tag_set(*pairs)) == (400, "InvalidTag")
    wide = tag_set(*((key, "😀" * 256) for key, _ in many[:10]))
    assert code_of(s3.put_object_tagging, **at, Tagging=wide) == (400, "InvalidArgument")
    assert code_of(s3.put_object, **at, Tagging="k=1&k=2") == (400, "InvalidTag")
    assert tags_of(s3, bucket, "a") == {"k": "v"}


def test_rules_are_read_back_and_end_with_their_bucket(s3, bucket):
    cors = [CORS, {**CORS, "ID": "b", "AllowedHeaders": ["*"], "ExposeHeaders": ["ETag"], "MaxAgeSeconds": 0}]
    abort = {"AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}}
    expiries = [EXPIRY, {"ID": "b", "Prefix": "", "Status": "Disabled", **abort}]
    set_cors(s3, bucket, *cors)
    set_lifecycle(s3, bucket, *expiries)
    assert s3.get_bucket_cors(Bucket=bucket)["CORSRules"] == cors
    s3.delete_bucket_cors(Bucket=bucket)
    assert code_of(s3.get_bucket_cors, Bucket=bucket) == (404, "NoSuchCORSConfiguration")
    assert s3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"] == expiries
    s3.delete_bucket(Bucket=bucket)
    assert code_of(s3.delete_bucket_lifecycle, Bucket=bucket) == (404, "NoSuchBucket")
    s3.create_bucket(Bucket=bucket)
    assert code_of(s3.get_bucket_lifecycle_configuration, Bucket=bucket)[1] == "NoSuchLifecycleConfiguration"


def test_preflight_needs_one_rule_for_origin_method_and_headers(served, s3, bucket):
    def preflight(origin, method, names=""):
        asked = {"access_control_request_method": method, "access_control_request_headers": names}
        return send("OPTIONS", f"{served.endpoint}/{bucket}/a", origin=origin, **asked)

    assert preflight(APP, "PUT").status == 403
    set_cors(s3, bucket, {**CORS, "AllowedHeaders": ["X-Amz-*"], "MaxAgeSeconds": 60})
    allowed = preflight(APP, "PUT", "x-amz-date, x-amz-meta-a").headers
    assert allowed["access-control-allow-origin"] == APP
    assert allowed["access-control-allow-headers"] == "x-amz-date, x-amz-meta-a"
    assert allowed["access-control-max-age"] == "60"
    for asked in (
        (f"{APP}.test", "PUT"),
        ("null", "PUT"),
        (APP, "DELETE"),
        (APP, "PUT", "x-amz-date, range"),
    ):
        response = preflight(*asked)
        assert response.status == 403
        assert response.headers.get("access-control-allow-origin") is None


def test_responses_and_errors_carry_cors_headers(s3, bucket):
    set_cors(s3, bucket, {**CORS, "ExposeHeaders": ["ETag"]})
    url = s3.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "a"})
    for method, status in (("PUT", 200), ("GET", 403)):
        response = send(method, url, origin=APP)
        assert response.status == status
        assert response.headers["access-control-allow-origin"] == APP
        assert response.headers["access-control-expose-headers"] == "ETag"
    other = send("PUT", url, origin="https://example.org").headers
    assert "access-control-allow-origin" not in other
    assert "Origin" in other["vary"]


def test_cors_rules_of_a_folder_named_like_a_route_open_nothing(served, s3):
    with Client([served.endpoint], token=TOKEN) as client:
        for name in ("v1", "metrics", "page"):
            client.files.mkdir(f"/{name}")
            set_cors(s3, name, {"AllowedOrigins": ["*"], "AllowedMethods": ["GET"], "AllowedHeaders": ["*"]})
    for path in ("/", "/v1/status", "/metrics", "/page/main.js"):
        response = send("GET", served.endpoint + path, origin=APP, authorization=f"Bearer {TOKEN}")
        assert response.status == 403
        assert response.headers.get("access-control-allow-origin") is None
    for path in ("/", "/v1/status"):
        response = send("OPTIONS", served.endpoint + path, origin=APP, access_control_request_method="GET")
        assert response.status == 403
        assert response.headers.get("access-control-allow-origin") is None


def test_invalid_and_unsupported_rules_change_nothing(served, s3, bucket):
    set_lifecycle(s3, bucket, EXPIRY)
    for change, status in (
        ({"Filter": {"Tag": {"Key": "k", "Value": "v"}}}, 501),
        ({"Filter": {"And": {"Prefix": "logs/", "ObjectSizeLessThan": 5}}}, 501),
        ({"Expiration": {"Date": "2030-01-01"}}, 501),
        ({"Transitions": [{"Days": 1, "StorageClass": "GLACIER"}]}, 501),
        ({"Expiration": {"Days": 0}}, 400),
        ({"Expiration": {}}, 400),
        ({"Prefix": "other/"}, 400),
        ({"Status": "on"}, 400),
    ):
        assert code_of(partial(set_lifecycle, s3, bucket, EXPIRY | change))[0] == status, change
    url = s3.generate_presigned_url("put_bucket_lifecycle_configuration", {"Bucket": bucket})
    for scope in ("", "<Filter><prefix>a</prefix></Filter>", "<Filter>a</Filter>", "<Prefix><a/>b</Prefix>"):
        rule = f"<Rule>{scope}<Status>Enabled</Status><Expiration><Days>1</Days></Expiration></Rule>"
        assert (
            b"MalformedXML"
            in send("PUT", url, f"<LifecycleConfiguration>{rule}</LifecycleConfiguration>").data
        )
    assert b"MaxMessageLengthExceeded" in send("PUT", url, " " * 66_000).data
    assert s3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"] == [EXPIRY]
    for change in ({"AllowedMethods": ["PATCH"]}, {"AllowedOrigins": ["*.*"]}, {"ExposeHeaders": ["a\nb"]}):
        assert code_of(partial(set_cors, s3, bucket, CORS | change)) == (400, "InvalidArgument")
    assert code_of(served.client(signature_version=UNSIGNED).get_bucket_cors, Bucket=bucket)[0] == 403


def test_rules_need_write_access_to_the_whole_bucket(served, s3):
    s3.create_bucket(Bucket="home")
    set_cors(s3, "home", CORS)
    ann = personal_client(served, "ann")
    ann.put_object(Bucket="home", Key="ann/a")
    ann.put_object_tagging(Bucket="home", Key="ann/a", Tagging=tag_set(("k", "v")))
    for change in (
        partial(set_cors, ann, "home", CORS),
        partial(set_lifecycle, ann, "home", EXPIRY | {"Filter": {"Prefix": "ann"}}),
        partial(ann.delete_bucket_cors, Bucket="home"),
        partial(ann.delete_bucket_lifecycle, Bucket="home"),
    ):
        assert code_of(change) == (403, "AccessDenied")
    assert s3.get_bucket_cors(Bucket="home")["CORSRules"] == [CORS]
    assert code_of(ann.get_bucket_cors, Bucket="home") == (403, "AccessDenied")
    # `s3cmd info` reads the rules, and stops at any error but 404.
    assert code_of(ann.get_bucket_lifecycle_configuration, Bucket="home")[0] == 404
    set_lifecycle(s3, "home", EXPIRY)
    s3.delete_bucket_cors(Bucket="home")
    assert code_of(ann.get_bucket_cors, Bucket="home") == (404, "NoSuchCORSConfiguration")
    assert code_of(ann.get_bucket_lifecycle_configuration, Bucket="home") == (403, "AccessDenied")


def test_expiration_header_names_the_earliest_rule_and_midnight(s3, bucket):
    set_lifecycle(s3, bucket, EXPIRY | {"ID": "all", "Filter": {}, "Expiration": {"Days": 9}}, EXPIRY)
    assert s3.put_object(Bucket=bucket, Key="logs/a")["Expiration"].endswith('rule-id="old%20logs"')
    found = s3.head_object(Bucket=bucket, Key="logs/a")
    expires = parsedate_to_datetime(found["Expiration"].split('"')[1])
    assert (expires.date() - found["LastModified"].date()).days == 3
    assert expires.hour == 0
    assert expires.minute == 0
    assert expires.second == 0


def test_bucket_is_created_with_tags_and_a_grant(served, s3):
    at, tags = {"Bucket": "tagged"}, tag_set(*((f"k{n}", "<&>") for n in range(50)))["TagSet"]
    s3.create_bucket(**at, CreateBucketConfiguration={"Tags": tags}, GrantFullControl="id=ann")
    set_cors(s3, "tagged", CORS)
    assert s3.get_bucket_tagging(**at)["TagSet"] == tags
    other = personal_client(served, "tagger")
    assert code_of(partial(other.get_bucket_tagging, **at)) == (403, "AccessDenied")
    assert code_of(partial(other.delete_bucket_tagging, **at)) == (403, "AccessDenied")
    s3.put_bucket_tagging(**at, Tagging=tag_set(("a", "b")))
    s3.create_bucket(**at, CreateBucketConfiguration={"Tags": tags})
    assert s3.get_bucket_tagging(**at)["TagSet"] == [{"Key": "a", "Value": "b"}]
    s3.delete_bucket_tagging(**at)
    assert code_of(partial(s3.get_bucket_tagging, **at)) == (404, "NoSuchTagSet")
    assert s3.get_bucket_cors(**at)["CORSRules"] == [CORS]
    too_many = {"Tags": [*tags, {"Key": "a", "Value": "b"}]}
    assert code_of(partial(s3.create_bucket, Bucket="many", CreateBucketConfiguration=too_many)) == (
        400,
        "InvalidTag",
    )
    assert code_of(partial(s3.head_bucket, Bucket="many")) == (404, "404")

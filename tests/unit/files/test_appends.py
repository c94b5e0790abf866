"""What a file keeps when the SDK appends to it."""

import pytest

from raftos.client.files.sender import BUNDLED_BYTES
from tests.unit.api.restricted import client_of, restricted_token, run, s3_request


@pytest.mark.parametrize(("is_restricted", "size_bytes"), [(False, 1), (True, 1), (True, BUNDLED_BYTES)])
def test_append_keeps_tags_and_metadata(tmp_path, is_restricted, size_bytes):
    metadata = {"content-type": "text/csv", "x-amz-meta-owner": "a&b c"}

    async def scenario(api, admin):
        await admin.files.mkdir("/bucket")
        token = (await restricted_token(admin, write=["files:/bucket"])).token
        before = await s3_request(api, token, "PUT", "/bucket/f", b"a", metadata | {"x-amz-tagging": "k=v"})
        async with (
            client_of(api, token) as user,
            (user if is_restricted else admin).files.open("/bucket/f", "ab") as file,
        ):
            await file.write(bytes(size_bytes))
        after = await s3_request(api, token, "GET", "/bucket/f")
        assert after.body == b"a" + bytes(size_bytes)
        assert after.headers["etag"] != before.headers["etag"]
        assert (metadata | {"x-amz-tagging-count": "1"}).items() <= after.headers.items()

    run(tmp_path, scenario)


def test_append_drops_the_checksums_and_times_of_s3_clients(tmp_path):
    outdated = dict.fromkeys(("x-amz-meta-md5chksum", "x-amz-meta-mtime", "x-amz-meta-s3cmd-attrs"), "1")

    async def scenario(api, admin):
        await admin.files.mkdir("/bucket")
        token = (await restricted_token(admin, write=["files:/bucket"])).token
        await s3_request(api, token, "PUT", "/bucket/f", b"a", outdated)
        async with admin.files.open("/bucket/f", "ab") as file:
            await file.write(b"b")
        after = await s3_request(api, token, "GET", "/bucket/f")
        assert after.body == b"ab"
        assert outdated.keys().isdisjoint(after.headers)

    run(tmp_path, scenario)

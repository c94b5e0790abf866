"""S3 accepts and reports server-side encryption only while every member's disk is encrypted."""

import re

import pytest

from raftos.levels import LEVEL
from raftos.state.domains import agents
from tests.unit.api.harness import TOKEN, Api
from tests.unit.api.restricted import s3_request

HEADER = "x-amz-server-side-encryption"
AES = {HEADER: "AES256"}
ENCRYPTED = {"labels": {agents.ENCRYPTED: "yes"}, "level": LEVEL}


async def prepare(api, second):
    await api.hold_files()
    await api.member.submit_own(agents.Lead(1), 1e9)
    for name, record in (("n1", ENCRYPTED), ("n2", second), ("worker", {})):
        if record is not None:
            await api.member.submit_own(agents.Register(1, f"id-{name}", name, **record), 1e9)
    await s3_request(api, TOKEN, "PUT", "/docs")


async def test_encrypted_cluster_accepts_aes256_while_a_member_is_down(tmp_path):
    async def echoed(*request):
        response = await s3_request(api, TOKEN, *request)
        assert response.status == 200, response.body
        assert response.headers.get(HEADER) == "AES256", response.body
        return response

    async with Api(tmp_path, names=["n1", "n2"], keeps_files=True) as api:
        await prepare(api, ENCRYPTED)
        await api.member.submit_own(agents.Mark(term=1, name="n2", state="down"), 1e9)
        await echoed("PUT", "/docs/a", b"x", AES)
        await echoed("PUT", "/docs/b", b"", {**AES, "x-amz-copy-source": "docs/a"})
        begun = await echoed("POST", "/docs/c?uploads", b"", AES)
        upload = "/docs/c?uploadId=" + re.search(r"<UploadId>(\w+)", begun.body.decode())[1]
        etag = (await echoed("PUT", f"{upload}&partNumber=1", b"x")).headers["etag"]
        part = f"<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
        await echoed("POST", upload, f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>".encode())
        for key in "abc":
            await echoed("HEAD", f"/docs/{key}")
            assert (await echoed("GET", f"/docs/{key}")).body == b"x"
        for other in ({HEADER: "aws:kms"}, {HEADER: ""}, {**AES, f"{HEADER}-customer-algorithm": "AES256"}):
            assert (await s3_request(api, TOKEN, "PUT", "/docs/d", b"x", other)).status == 501


@pytest.mark.parametrize("second", [{"level": LEVEL}, None])
async def test_unencrypted_or_unknown_member_rejects_aes256(tmp_path, second):
    async with Api(tmp_path, names=["n1", "n2"], keeps_files=True) as api:
        await prepare(api, second)
        rejected = await s3_request(api, TOKEN, "PUT", "/docs/a", b"x", AES)
        assert rejected.status == 501
        assert b"n2" in rejected.body
        assert (await s3_request(api, TOKEN, "GET", "/docs/a")).status == 404
        assert HEADER not in (await s3_request(api, TOKEN, "PUT", "/docs/a", b"x")).headers

"""A page of another origin uploads to a bucket in a real browser, and a stored page cannot run."""

import os
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from json import loads
from threading import Thread

import boto3
import pytest
from botocore.config import Config

from tests.web.conftest import printed
from tools import browser

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]

PAGE = """<!doctype html><meta charset="utf-8">
<form method="post" enctype="multipart/form-data"><input type="file" name="file"><button name="go">Go</button>
</form>"""
PUT = """url => fetch(url, {method: "PUT", body: document.forms[0].file.files[0]})
    .then(response => [response.status, response.headers.get("ETag")], () => "blocked")"""
FILL = """({url, fields}) => {
    const form = document.forms[0];
    form.action = url;
    for (const [name, value] of Object.entries(fields))
        form.prepend(Object.assign(document.createElement("input"), {type: "hidden", name, value}));
}"""
POST = """() => fetch(document.forms[0].action, {method: "POST", body: new FormData(document.forms[0])})
    .then(response => response.status)"""
GET = """([url, headers]) => fetch(url, {headers}).then(response => response.status, () => "blocked")"""


@pytest.fixture
def site(tmp_path):
    """The origin of an application's page."""
    (tmp_path / "index.html").write_text(PAGE)
    with ThreadingHTTPServer(
        ("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)
    ) as server:
        Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def client(home, version=None):
    keys = loads(printed("raftos token show --s3 -o json", home))
    return boto3.client(
        "s3",
        endpoint_url=keys["AWS_ENDPOINT_URL_S3"],
        region_name="us-east-1",
        aws_access_key_id=keys["AWS_ACCESS_KEY_ID"],
        aws_secret_access_key=keys["AWS_SECRET_ACCESS_KEY"],
        config=Config(signature_version=version),
    )


@pytest.mark.parametrize(("version", "bucket"), [(None, "docs"), ("s3v4", "uploads")])
def test_page_uploads_by_presigned_put_and_by_form(home, site, tmp_path, version, bucket):
    s3, content = client(home, version), os.urandom(9_000_000)
    (file := tmp_path / "résumé 1.pdf").write_bytes(content)
    s3.create_bucket(Bucket=bucket)
    url = s3.generate_presigned_url(
        "put_object", {"Bucket": bucket, "Key": "put", "ContentType": "application/pdf"}
    )
    assert ("AWSAccessKeyId" in url) == (version is None)
    with browser.page() as page:
        page.goto(site)
        page.set_input_files("[name=file]", file)
        assert page.evaluate(PUT, url) == "blocked"
        rule = {"AllowedOrigins": [site], "AllowedMethods": ["GET", "PUT", "POST"], "AllowedHeaders": ["*"]}
        s3.put_bucket_cors(
            Bucket=bucket, CORSConfiguration={"CORSRules": [rule | {"ExposeHeaders": ["ETag"]}]}
        )
        assert page.evaluate(PUT, url) == [200, s3.head_object(Bucket=bucket, Key="put")["ETag"]]

        token = loads(printed("raftos token create --role user --policy unrestricted -o json", home))["token"]
        bearer = {"Authorization": f"Bearer {token}"}
        for path in ("/", "/docs", "/v1/status"):
            assert page.evaluate(GET, [s3.meta.endpoint_url + path, bearer]) == "blocked"

        page.evaluate(FILL, s3.generate_presigned_post(bucket, "script/${filename}"))
        assert page.evaluate(POST) == 204

        page.goto(site)
        page.set_input_files("[name=file]", file)
        redirect = {"success_action_redirect": f"{site}/"}
        page.evaluate(
            FILL, s3.generate_presigned_post(bucket, "form/${filename}", redirect, [dict(redirect)])
        )
        page.click("button")
        page.wait_for_url(f"{site}/?bucket={bucket}&*")
    for key in ("put", f"script/{file.name}", f"form/{file.name}"):
        assert s3.get_object(Bucket=bucket, Key=key)["Body"].read() == content


def test_stored_page_runs_no_script_and_has_no_origin(home):
    s3 = client(home)
    s3.create_bucket(Bucket="pages")
    stored = "<title>stored</title><script>document.title = 'ran'</script>"
    s3.put_object(Bucket="pages", Key="a.html", Body=stored, ContentType="text/html")
    with browser.page() as page:
        page.goto(s3.generate_presigned_url("get_object", {"Bucket": "pages", "Key": "a.html"}))
        assert page.title() == "stored"
        assert page.evaluate("window.origin") == "null"

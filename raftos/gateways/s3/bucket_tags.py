"""The tags of a bucket."""

from __future__ import annotations

from raftos.api.http.responses import Response
from raftos.gateways.s3.addressing import USE_PATH_STYLE
from raftos.gateways.s3.call import Call, document
from raftos.gateways.s3.errors import S3Error
from raftos.gateways.s3.tags import from_document, from_header, from_tag_set, to_element
from raftos.gateways.s3.xml import Malformed, parse
from raftos.state.domains import files


async def of_new_bucket(call: Call) -> dict[str, str]:
    """The rest of CreateBucket's optional body is ignored: it names a region, and any is accepted."""
    body = await call.read_body()
    try:
        tag_set = parse(body, "CreateBucketConfiguration").find("Tags") if body else None
    except Malformed as error:
        message = f"invalid bucket configuration: {error}; to upload an object, {USE_PATH_STYLE}"
        raise S3Error("MalformedXML", message) from None
    if tag_set is None:
        return from_header(call.header("x-amz-tagging") or "", files.MAX_BUCKET_TAGS)
    return from_tag_set(tag_set, files.MAX_BUCKET_TAGS)


async def get(call: Call) -> Response:
    """GetBucketTagging."""
    if not (tags := (await call.current_rules(has_any=bool(call.rules.tags))).tags):
        raise S3Error("NoSuchTagSet", "the bucket has no tags", 404)
    return document("Tagging", [to_element(tags)])


async def put(call: Call) -> Response:
    """PutBucketTagging and DeleteBucketTagging."""
    call.allow("files.set_tags")
    await call.require_bucket()
    is_put = call.request.method == "PUT"
    tags = from_document(await call.read_document("Tagging"), files.MAX_BUCKET_TAGS) if is_put else {}
    await call.commit(files.SetTags(call.path, tags, bucket=True), files.Tags)
    return Response(204, b"")

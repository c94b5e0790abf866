"""Parses S3 tags from a header or an XML document."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from xml.etree.ElementTree import Element as Node

from raftos.errors import InvalidInput
from raftos.gateways.s3.errors import S3Error
from raftos.gateways.s3.sigv4 import pairs_in
from raftos.gateways.s3.xml import Element, Malformed, check_children
from raftos.state.domains import files


def from_header(value: str, max_count: int = files.MAX_TAGS) -> dict[str, str]:
    """Parse `x-amz-tagging`, which is a query string. Raises S3Error."""
    return _checked(pairs_in(value), max_count)


def from_document(root: Node, max_count: int = files.MAX_TAGS) -> dict[str, str]:
    """Raises Malformed, S3Error."""
    check_children(root, once=("TagSet",))
    if (tag_set := root.find("TagSet")) is None:
        raise Malformed("TagSet is missing")
    return from_tag_set(tag_set, max_count)


def from_tag_set(tag_set: Node, max_count: int) -> dict[str, str]:
    check_children(tag_set, many=("Tag",))
    for tag in tag_set:
        check_children(tag, once=("Key", "Value"))
    return _checked([(tag.findtext("Key", ""), tag.findtext("Value", "")) for tag in tag_set], max_count)


def _checked(pairs: Sequence[tuple[str, str]], max_count: int) -> dict[str, str]:
    tags = dict(pairs)
    if len(tags) < len(pairs):
        raise S3Error("InvalidTag", "two tags have the same key")
    try:
        files.check_tags(tags, max_count)
    except InvalidInput as error:
        raise S3Error("InvalidTag", error.message) from None
    return tags


def to_element(tags: Mapping[str, str]) -> Element:
    return "TagSet", [("Tag", [("Key", key), ("Value", value)]) for key, value in tags.items()]

"""The XML of lifecycle rules. `control/lifecycle.py` applies them.

A rule with an unsupported filter is rejected: ignoring the filter would delete more than was asked.
"""

from __future__ import annotations

from xml.etree.ElementTree import Element as Node

from raftos.api.http.responses import Response
from raftos.gateways.s3.call import Call, document
from raftos.gateways.s3.errors import S3Error, not_implemented
from raftos.gateways.s3.xml import Element, Malformed, check_children, number_at
from raftos.state.domains import files

_ABORT = "AbortIncompleteMultipartUpload"
_ABORT_DAYS = "DaysAfterInitiation"
_CHILDREN = {
    "Rule": ("ID", "Status", "Prefix", "Filter", "Expiration", _ABORT),
    "Filter": ("Prefix",),
    "Expiration": ("Days",),
    _ABORT: (_ABORT_DAYS,),
}
_UNSUPPORTED = frozenset({
    "And", "Tag", "ObjectSizeGreaterThan", "ObjectSizeLessThan", "Date", "ExpiredObjectDeleteMarker",
    "Transition", "NoncurrentVersionTransition", "NoncurrentVersionExpiration",
})  # fmt: skip


async def put(call: Call) -> Response:
    """PutBucketLifecycleConfiguration."""
    root = await call.read_rules("LifecycleConfiguration", "Rule")
    rules = tuple(_parse(rule, f"rule-{number}") for number, rule in enumerate(root, 1))
    await call.commit(files.SetRules(call.path, lifecycle=rules), files.BucketRules)
    return Response(200, b"")


def _parse(rule: Node, default_id: str) -> files.LifecycleRule:
    if unsupported := sorted({each.tag for each in rule.iter()} & _UNSUPPORTED):
        raise not_implemented(f"lifecycle rules support a prefix and days, not {', '.join(unsupported)}")
    for node in rule.iter():
        check_children(node, once=_CHILDREN.get(node.tag, ()))
    if (status := rule.findtext("Status")) not in {"Enabled", "Disabled"}:
        raise Malformed("Status must be Enabled or Disabled")
    has_filter = rule.find("Filter") is not None
    if has_filter == (rule.find("Prefix") is not None) or rule.findtext("Filter", "").strip():
        raise Malformed("a rule needs one Prefix, or one Filter, which is empty or contains a Prefix")
    return files.LifecycleRule(
        id=rule.findtext("ID") or default_id,
        prefix=rule.findtext(".//Prefix", ""),
        days=number_at(rule, "Expiration/Days"),
        abort_days=number_at(rule, f"{_ABORT}/{_ABORT_DAYS}"),
        enabled=status == "Enabled",
        has_filter=has_filter,
    )


async def get(call: Call) -> Response:
    """GetBucketLifecycleConfiguration."""
    if not (rules := (await call.current_rules(has_any=bool(call.rules.lifecycle))).lifecycle):
        raise S3Error("NoSuchLifecycleConfiguration", "the bucket has no lifecycle rules", 404)
    return document("LifecycleConfiguration", [("Rule", _render(rule)) for rule in rules])


def _render(rule: files.LifecycleRule) -> list[Element]:
    prefix: Element = ("Prefix", rule.prefix)
    found: list[Element] = [
        ("ID", rule.id),
        ("Filter", [prefix]) if rule.has_filter else prefix,
        ("Status", "Enabled" if rule.enabled else "Disabled"),
    ]
    if rule.days:
        found.append(("Expiration", [("Days", rule.days)]))
    if rule.abort_days:
        found.append((_ABORT, [(_ABORT_DAYS, rule.abort_days)]))
    return found


async def delete(call: Call) -> Response:
    """DeleteBucketLifecycle."""
    await call.require_bucket()
    await call.commit(files.SetRules(call.path, lifecycle=()), files.BucketRules)
    return Response(204, b"")

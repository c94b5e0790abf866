"""Cross-origin access to buckets: the rules' XML, preflight requests and response headers.

A rule only lets a page read the gateway's responses. The request still needs a signature, and the gateway
never reads cookies, so a rule gives no access to the API or the dashboard.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from xml.etree.ElementTree import Element as Node

from raftos.api.http.connection import Request
from raftos.api.http.responses import Response
from raftos.gateways.s3.call import Call, document, header_lines
from raftos.gateways.s3.errors import S3Error
from raftos.gateways.s3.xml import XML, Element, Malformed, check_children, number_at
from raftos.state.domains import files

_LISTS = ("AllowedOrigin", "AllowedMethod", "AllowedHeader", "ExposeHeader")
_VARY = "Vary: Origin, Access-Control-Request-Headers, Access-Control-Request-Method\r\n"


async def put(call: Call) -> Response:
    """PutBucketCors."""
    root = await call.read_rules("CORSConfiguration", "CORSRule")
    await call.commit(files.SetRules(call.path, cors=tuple(map(_parse, root))), files.BucketRules)
    return Response(200, b"")


def _parse(rule: Node) -> files.CorsRule:
    check_children(rule, once=("ID", "MaxAgeSeconds"), many=_LISTS)
    origins, methods, headers, expose = (
        tuple((each.text or "").strip() for each in rule.findall(name)) for name in _LISTS
    )
    if not origins or not methods:
        raise Malformed("a CORSRule needs an AllowedOrigin and an AllowedMethod")
    max_age_s = number_at(rule, "MaxAgeSeconds")
    return files.CorsRule(
        origins=origins,
        methods=methods,
        headers=headers,
        expose=expose,
        max_age_s=max_age_s,
        id=rule.findtext("ID", ""),
    )


async def get(call: Call) -> Response:
    """GetBucketCors."""
    if not (rules := (await call.current_rules(has_any=bool(call.rules.cors))).cors):
        raise S3Error("NoSuchCORSConfiguration", "the bucket has no CORS rules", 404)
    return document("CORSConfiguration", [("CORSRule", _render(rule)) for rule in rules])


def _render(rule: files.CorsRule) -> list[Element]:
    found: list[Element] = [("ID", rule.id)] if rule.id else []
    for name, values in zip(_LISTS, (rule.origins, rule.methods, rule.headers, rule.expose), strict=True):
        found += [(name, value) for value in values]
    return found if rule.max_age_s is None else [*found, ("MaxAgeSeconds", rule.max_age_s)]


async def delete(call: Call) -> Response:
    """DeleteBucketCors."""
    await call.require_bucket()
    await call.commit(files.SetRules(call.path, cors=()), files.BucketRules)
    return Response(204, b"")


def preflight(request: Request, rules: Sequence[files.CorsRule]) -> Response:
    """Answer OPTIONS, which browsers send without credentials. Raises S3Error."""
    origin = request.header(b"origin")
    method = request.header(b"access-control-request-method")
    if not origin or not method:
        raise S3Error("BadRequest", "a preflight request needs Origin and Access-Control-Request-Method")
    names = (request.header(b"access-control-request-headers") or "").lower().replace(",", " ").split()
    if not (headers := _allowed(rules, origin, method, names)):
        raise S3Error("AccessForbidden", "no CORS rule of the bucket allows this request", 403)
    return Response(200, b"", XML, _VARY + headers)


def response_headers(request: Request, rules: Sequence[files.CorsRule]) -> str:
    """The header lines to add to any other response, including errors."""
    if not rules or request.method == "OPTIONS":
        return ""
    # Vary even without an origin: a cache must not reuse that response for a request that has one.
    origin = request.header(b"origin")
    return _VARY + (_allowed(rules, origin, request.method, ()) if origin else "")


def _allowed(rules: Sequence[files.CorsRule], origin: str, method: str, names: Sequence[str]) -> str:
    """The header lines of the first rule that matches; empty if none does."""
    for rule in rules:
        if (
            method in rule.methods
            and _matches(rule.origins, origin)
            and all(_matches(rule.headers, name) for name in names)
        ):
            is_public = "*" in rule.origins
            found = {
                "Allow-Origin": "*" if is_public else origin,
                "Allow-Credentials": "" if is_public else "true",
                "Allow-Methods": ", ".join(rule.methods),
                "Allow-Headers": ", ".join(names),
                "Expose-Headers": ", ".join(rule.expose),
                "Max-Age": "" if rule.max_age_s is None else str(rule.max_age_s),
            }
            return header_lines({f"Access-Control-{name}": value for name, value in found.items() if value})
    return ""


def _matches(patterns: Iterable[str], text: str) -> bool:
    text = text.lower()
    return any(
        text.startswith(start) and text[len(start) :].endswith(end) if star else text == start
        for start, star, end in (pattern.lower().partition("*") for pattern in patterns)
    )

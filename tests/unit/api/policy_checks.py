"""Checks a request against its policy rule, without a server."""

from raftos.member.policy.roles import rule_for
from raftos.state.command import tag_of

sent = set()
"""The names of the requests checked so far, so that a test can find the rules without a case."""


def send(db, who, request, name=None):
    sent.add(name := name or tag_of(type(request)))
    rule = rule_for(who, name)
    if rule.check:
        rule.check(who, request)
    if rule.lookup:
        rule.lookup(db, who, request)
    return rule.answer and rule.answer(db, who, request)

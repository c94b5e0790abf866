"""Request and response types of the RPCs: calls to one node, outside the replicated state.

What a domain is to the replicated state, a service is to the members: a table of verbs. It is written in two
places, each once:

| where                             | what                                                                 |
|-----------------------------------|----------------------------------------------------------------------|
| `services/NAME.py`, this package  | its requests and answers, and a `Verb` for each: no I/O              |
| `member/` or `api/routes/`        | its handlers: `PROMOTE.by(self.promote)`, held to the types by mypy  |

The route, `/openapi.json` and the SDK's `core.ask(PROMOTE, Promote("n4"))` follow from the verb. SDK,
command line, agent and API share this package; it imports none of them.
"""

"""Request and response types of the RPCs: calls to one node, outside the replicated state.

An RPC namespace is a table of methods, each a `Verb`. It is defined in two places:

| where                        | what                                                                |
|------------------------------|---------------------------------------------------------------------|
| `rpc/NAME.py`, this package  | its request and response types, and a `Verb` for each; no I/O       |
| `member/` or `api/routes/`   | its handlers: `PROMOTE.by(self.promote)`, type-checked by mypy      |

The route, `/openapi.json` and the SDK's `core.ask(PROMOTE, Promote("n4"))` are derived from the `Verb`. The
SDK, the CLI, the agent and the API share this package, which imports none of them.
"""

"""The domains of the replicated state. Each package exports its types, such as `kv.Put`.

    types.py        limits, commands, queries, responses and events; the only module that clients import
    apply.py        the apply function of each command
    queries.py      the function of each query, and `due`
    domain.py       the schema, the invariants and `DOMAIN`

Each file imports only from those above it. In a small domain, `domain.py` also holds the apply and query
functions. `table.py` lists all domains. See docs/decisions/development.md.
"""

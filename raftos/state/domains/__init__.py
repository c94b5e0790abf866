"""The domains of the replicated state. Each package exports its types, such as `kv.Put`.

    types.py        limits, commands, queries, answers, events: all that clients know, and load
    apply.py        what each command does
    queries.py      what each query reads, and what is due
    domain.py       tables, invariants, and `DOMAIN`, which gathers all of it

Each file imports only from those above it. While a domain is small, `domain.py` has what would be in the two
files before it. `table.py` names all domains. docs/decisions/domain-folders.md says why.
"""

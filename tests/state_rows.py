"""Reads every row of a state database, for comparisons."""

# ruff: noqa: S608 - the names come from the schema
SEGMENTS = ("_data", "_idx")


def all_rows(db, *, segments=True):
    """Return the rows by table. Without `segments`, a search index is given as the places of its terms.

    Copies of a state have equal terms in different segments, because a copy merges them.
    """
    rows, indexes = {}, []
    for name, page in db.execute("SELECT name, rootpage FROM sqlite_schema WHERE type = 'table'").fetchall():
        if page:
            rows[name] = db.execute(f"SELECT * FROM {name} ORDER BY 1").fetchall()
        else:
            indexes.append(name)
    for index in () if segments else indexes:
        db.execute("PRAGMA query_only = OFF")
        db.execute(f"CREATE VIRTUAL TABLE temp.terms_{index} USING fts5vocab (main, {index}, instance)")
        rows[index] = db.execute(f"SELECT * FROM temp.terms_{index}").fetchall()
        for suffix in SEGMENTS:
            del rows[index + suffix]
    return rows

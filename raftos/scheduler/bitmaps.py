"""A bit-sliced index, which compares thousands of numbers with a few operations on Python's integers.

A set of rows is a **bitmap**: an integer whose bit N stands for row N. A column has one bitmap for each
binary digit. For example, rows 0, 1 and 2 with the values 1, 2 and 3 are stored as `[0b101, 0b110]`.

The scheduler combines bitmaps in these ways:

| expression            | meaning                                               |
|-----------------------|-------------------------------------------------------|
| `1 << row`            | the set of only this row                              |
| `(rows >> row) & 1`   | whether the set contains the row                      |
| `rows & others`       | the rows that are in both sets                        |
| `rows & ~others`      | `rows` without `others`                               |
| `rows ^ subset`       | the same in one operation, but only for a subset      |
"""

from __future__ import annotations


class Column(list[int]):
    """One non-negative integer for each row, which is 0 unless it was set."""

    __slots__ = ()

    def set(self, row: int, value: int) -> None:
        """Give a value to a row that has none. `row` is the bitmap of that row."""
        if value >> len(self):  # The value has more digits than the column.
            self.extend([0] * (value.bit_length() - len(self)))
        while value:
            digit = value.bit_length() - 1
            self[digit] |= row
            value ^= 1 << digit

    def keep(self, rows: int) -> None:
        """Clear the values of all other rows."""
        self[:] = [digits & rows for digits in self]

    def at_most(self, rows: int, value: int) -> int:
        """Return those of `rows` whose value is at most `value`."""
        if value >> len(self):  # The value is above all that the column can hold, or negative.
            return rows if value > 0 else 0
        below = 0
        digit = len(self)
        # Compare from the highest digit down. `rows` keeps those that have equalled `value` so far.
        while rows and digit:
            digit -= 1
            ones = rows & self[digit]
            if (value >> digit) & 1:
                below |= rows ^ ones  # The rows with a 0 here are smaller.
                rows = ones
            elif ones:
                rows ^= ones  # The rows with a 1 here are larger.
        return below | rows

    def equal(self, rows: int, value: int) -> int:
        """Return those of `rows` that have this value."""
        return self.at_most(rows, value) ^ self.at_most(rows, value - 1)

    def lowest(self, rows: int) -> int:
        """Return the number of a row with the lowest value. `rows` must not be empty."""
        # From the highest digit down, drop the rows with a 1, unless none would be left.
        for digits in reversed(self):
            ones = rows & digits
            if ones and ones != rows:
                rows ^= ones
        return rows.bit_length() - 1

    def decrement(self, rows: int) -> int:
        """Subtract one in these rows. Returns those that were 0, whose value is undefined from now on."""
        for digit, digits in enumerate(self):
            self[digit] = digits ^ rows
            rows &= self[digit]  # A digit that went from 0 to 1 borrows from the next.
        return rows

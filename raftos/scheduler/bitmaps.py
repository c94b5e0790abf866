"""A bit-sliced index, which compares thousands of numbers with a few operations on Python's integers.

A set of rows is a **bitmap**: an integer whose bit N stands for row N. A column has one bitmap for each
binary digit. For example, rows 0, 1 and 2 with the values 1, 2 and 3 are stored as `[0b101, 0b110]`.
"""

from __future__ import annotations


class Column(list[int]):
    """One non-negative integer for each row, which is 0 unless it was set."""

    __slots__ = ()

    def set(self, row: int, value: int) -> None:
        """Give a value to a row that has none. `row` is the bitmap of that row."""
        if value >> len(self):
            self.extend([0] * (value.bit_length() - len(self)))
        while value:
            digit = value.bit_length() - 1
            self[digit] |= row
            value ^= 1 << digit

    def keep(self, rows: int) -> None:
        """Clear the values of all other rows."""
        self[:] = [digits & rows for digits in self]

    def at_most(self, rows: int, value: int) -> int:
        """Those of `rows` whose value is at most `value`."""
        if value >> len(self):
            return rows if value > 0 else 0
        below = 0
        digit = len(self)
        while rows and digit:  # `rows` keeps those that have been equal so far.
            digit -= 1
            ones = rows & self[digit]
            if value >> digit & 1:
                below = below | rows ^ ones
                rows = ones
            elif ones:
                rows ^= ones
        return below | rows

    def equal(self, rows: int, value: int) -> int:
        return self.at_most(rows, value) ^ self.at_most(rows, value - 1)

    def lowest(self, rows: int) -> int:
        """The number of a row with the lowest value. `rows` must not be empty."""
        for digits in reversed(self):
            if (ones := rows & digits) and ones != rows:
                rows ^= ones
        return rows.bit_length() - 1

    def decrement(self, rows: int) -> int:
        """Subtract one in these rows. Returns those that were 0, whose value is undefined from now on."""
        for digit, digits in enumerate(self):
            self[digit] = digits ^ rows
            rows &= self[digit]
        return rows

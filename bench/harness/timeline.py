"""Counts of acknowledged writes per time slice, from which any window's throughput can be computed.

A load client does not know when cluster events happen. The benchmark reads their times from the daemons' logs
afterwards, which use the same clock, and then selects the windows.
"""

from __future__ import annotations

import msgspec

from bench.harness.figures import Load

SLICE_S = 0.02


class Timeline(msgspec.Struct, frozen=True):
    """Acknowledgement counts in slices of `slice_s` seconds, starting at the Unix time `began_s`."""

    began_s: float
    counts: list[int]
    slice_s: float = SLICE_S

    def per_s(self, since_s: float, until_s: float) -> float:
        """Return a window's throughput, prorating the slices at its edges."""
        if until_s <= since_s:
            raise ValueError(f"a window from {since_s} to {until_s} has no length")
        first, last = ((edge_s - self.began_s) / self.slice_s for edge_s in (since_s, until_s))
        if first < 0 or last > len(self.counts):
            raise ValueError("the window reaches beyond what was counted")
        whole = range(int(first), min(int(last) + 1, len(self.counts)))
        inside = sum(self.counts[at] * (min(at + 1, last) - max(at, first)) for at in whole)
        return inside / (until_s - since_s)

    def slowest_per_s(self, window_s: float = 1.0) -> float:
        """Return the lowest throughput of consecutive full windows, or the overall one for a shorter run."""
        size = max(round(window_s / self.slice_s), 1)
        starts = range(0, len(self.counts) - size + 1, size)
        sums = [sum(self.counts[at : at + size]) / (size * self.slice_s) for at in starts]
        return min(sums, default=sum(self.counts) / (len(self.counts) * self.slice_s))


class Strain(msgspec.Struct, frozen=True):
    """A load client's result: its overall rate and latencies, and its timeline of acknowledgements."""

    load: Load
    timeline: Timeline

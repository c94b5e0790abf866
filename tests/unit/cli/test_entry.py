"""Tests that the CLI's entry point writes its output completely."""

from __future__ import annotations

import os
import signal
import threading
import time

import pytest

from raftos_cli.entry import FullWriteFile, windows_output


def test_write_completes_after_a_signal_interrupts_it() -> None:
    """A pipe holds 64 KiB, and a signal makes a blocked write return after writing only part."""
    read, write = os.pipe()
    received: list[bytes] = []

    def receive() -> None:
        time.sleep(0.1)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)
        time.sleep(0.1)
        while piece := os.read(read, 1 << 20):
            received.append(piece)
        os.close(read)

    handler = signal.signal(signal.SIGUSR1, lambda *_: None)
    reader = threading.Thread(target=receive)
    reader.start()
    try:
        with FullWriteFile(write, "wb") as file:
            assert file.write(b"a" * 300_000) == 300_000
    finally:
        reader.join()
        signal.signal(signal.SIGUSR1, handler)
    assert len(b"".join(received)) == 300_000


@pytest.mark.parametrize("is_unbuffered", [False, True])
def test_einval_is_a_closed_pipe_on_windows(is_unbuffered):
    # An eventfd rejects a short write with EINVAL.
    with os.fdopen(os.eventfd(0), "w", encoding="utf-8") as original:
        original.reconfigure(write_through=is_unbuffered)
        with pytest.raises(BrokenPipeError), windows_output(original) as stream:
            stream.write("line")

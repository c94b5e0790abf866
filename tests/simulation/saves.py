"""Ends a member before or in the middle of a save."""

import shutil
import struct
from random import Random

from raftos.state.db_files import beside, current_file

WAL_HEADER_BYTES, FRAME_HEADER_BYTES = 32, 24


def committed_bytes(folder):
    """Where the last commit ends in the write-ahead log, whose file can keep part of an interrupted one."""
    index = beside(current_file(folder), "-shm").read_bytes()
    page_bytes, frames = struct.unpack_from("=HI", index, 14)  # https://sqlite.org/walformat.html
    return WAL_HEADER_BYTES + frames * (FRAME_HEADER_BYTES + page_bytes)


def interrupt(node, happened):
    """Close the state. With unsaved entries, its write-ahead log often ends with a part of their commit."""
    machine = node.machine
    dice = Random(machine.state_hash)
    if machine.saved_index == machine.applied_index or dice.random() < 0.3:
        happened["crashes before a save"] += machine.saved_index < machine.applied_index
        node.close()
        return
    happened["crashes during a save"] += 1
    log, image = beside(current_file(node.folder), "-wal"), node.folder.with_name(f"{node.name}-image")
    before = committed_bytes(node.folder)
    machine.save()
    after = committed_bytes(node.folder)
    shutil.copytree(node.folder, image)  # Closing would checkpoint the log.
    node.close()
    shutil.rmtree(node.folder)
    image.rename(node.folder)
    with log.open("r+b") as file:
        file.truncate(dice.randrange(before, after))

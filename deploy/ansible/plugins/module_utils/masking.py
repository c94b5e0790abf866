"""Hides a module's reply, which can hold secrets, and which `-vvv` prints as it arrives.

`no_log` would hide the errors too. So each request, which Ansible never prints, carries a key for one reply.
"""

import hashlib


def apply_mask(content: bytes, key: str) -> bytes:
    """Mask or unmask `content`. Never use a key for two replies."""
    stream = hashlib.shake_256(key.encode()).digest(len(content))
    return bytes(left ^ right for left, right in zip(content, stream, strict=True))

"""The released texts of rejections that have since been reworded.

Below level 3 the state hash covers a rejection's text, so members must still answer with these. A text that
is copied into a successful result keeps its released form at every level. Never change a text in this file.
"""

from __future__ import annotations

from typing import Any

RELEASED = {
    "token_exists": "there is a token {id} already; take another id",
    "user_limit": "there are {count} users already; remove some",
    "token_limit": "there are {count} tokens already; revoke some",
    "login_ended": "the login that this comes from has ended; log in again",
    "token_used_up": "this token is used up; ask for another one",
    "user_name": "a name has letters, digits and marks of ASCII only, without spaces",
    "password_hash": "`password` is a hash made by Argon2id, never the password itself",
    "token_hash": "`hash` is a SHA-256 as 64 hexadecimal digits, in small letters",
    "grant_kind": (
        "{grant} must be kv:PREFIX, etcd:PREFIX, files:/PATH, chat:ROOM, secret:PREFIX, "
        "ledger:PREFIX, service:PREFIX, trigger:PREFIX or tasks"
    ),
    "principal_kind": "the principal {principal} must be user:NAME or token:ID",
    "no_agent": "no machine that runs tasks is called {name}; `raftos node ls` lists them",
    "already_leading": "the leader of term {term} plans already",
    "agent_renamed": "this machine is known as {name}; to rename it, stop it and forget that name",
    "agent_limit": "{count} machines are known; forget those that are gone",
    "agent_text": "the {what} may only have letters, digits and marks of ASCII, without spaces",
    "node_label": "the label `node` is the machine's name already; leave it out",
    "room_limit": "there are {count} rooms, as many as there may be; use one of them",
    "room_archived": "the room is archived: its history can be read, but nothing be posted",
    "no_reply_target": "message {sequence} is not there to reply to; the last is {last}",
    "edit_no_space": "the state is full, so no text may grow; shorten it, or delete something",
    "no_message": "message {sequence} is not there, or no longer kept",
    "not_sender": "somebody else sent message {sequence}, who alone may change it",
    "no_mark_target": "message {sequence} is not there to be read; the last is {last}",
    "marker_no_space": "the state is full, so no reader is added; delete something",
    "marker_limit": "the room has {count} readers, as many as there may be; mark one at 0",
    "nothing_to_trim": "the room keeps what it has: nothing is old enough",
    "blank_message": "the text has nothing to see in it; a message has at least one visible character",
    "level_blocked": (
        "level {level} stays off: {members} cannot read what comes with it; upgrade every member first"
    ),
    "enable_members": "name 1 to {limit} members: all of the configuration",
    "lease_limit": "there are {count} leases, as many as there may be",
    "delete_limit": "this deletes {count} keys, and a request deletes at most {limit}: do it in parts",
    "nested_txn": "a step stands for a branch further down, and no other step for that",
    "lease_zero": "the id of a lease is not 0; choose another one",
    "no_upload": "there is no such upload; it was committed, or has expired: begin again",
    "file_size": "{claimed} bytes were claimed, and the file is to have {size}",
    "no_version": "{path} has no contents of version {version} any more",
    "move_root": "the root folder stays where it is",
    "move_into_itself": "{path} cannot go into itself",
    "restore_exists": "{path} is there; name the version to go back to, or another path",
    "nothing_to_restore": "nothing that was deleted at {path} is kept",
    "upload_exists": "there is an upload with this id already; mint another one",
    "not_a_bundle": "this upload is no bundle; `files.commit` makes a file of it",
    "bundle_chunk": "{count} chunks were claimed, and a file is to have another one",
    "no_multipart": "there is no such upload; it was joined or given up, or has expired",
    "part_size": "{claimed} bytes were claimed, and the part is to have {size}",
    "part_changed": "a part is not there, or came again meanwhile; ask which there are",
    "unused_parts": "more than {limit} parts are left out; begin again without them",
    "bundle_size": "each content has from 1 to {limit} bytes; claim others alone",
    "bundle_duplicate": "a path or a chunk is there twice; make another bundle of the second one",
    "upload_id": "the upload's id has {size} bytes; mint one of {expected}",
    "chunk_count": "{size} bytes are not {count} chunks; all but the last have {chunk_bytes} bytes",
    "replica_nodes": "a group has at least one holder, and none twice",
    "upload_expired": "what this upload claimed before is there no more; it has expired: begin it again",
    "path_component": "the {what} has a part that is empty, `.` or `..`; write it without",
    "file_as_parent": "{path} is a file, so nothing can be beneath it",
    "folder_quota": (
        "{path} may have {quota} bytes and has {used}; {more} more are too many: delete "
        "something there, or raise its quota with `raftos fs set`"
    ),
    "key_limit": "there are {count} keys, as many as there may be; delete some",
    "lock_limit": "{count} locks are held, as many as there may be; release some",
    "lock_not_held": "nobody holds lock {name}; it ran out, or was released",
    "empty_comparison": "a comparison names a version, a revision or a value",
    "member_limit": (
        "{count} members are known already; remove those that never joined (see `raftos node ls`)"
    ),
    "member_text": "{what} may only have letters, digits and marks of ASCII, without spaces",
    "array_raced": "the array {id} has {count} tasks already; somebody extends it too",
    "task_limit": (
        "{count} tasks are kept, and {limit} may be; those that ended are dropped after a "
        "day, or raise the quota `tasks.kept`"
    ),
    "no_task": "there is no task {id}; `raftos task ls` lists those that are kept",
    "nothing_to_retry": "nothing of {id} failed or was cancelled",
    "spec_size": (
        "command and environment have {size} characters, at most {limit} are allowed; put "
        "what is large into a file"
    ),
    "group_count": "{size} are placed together, so the count has to be a multiple of that",
    "group_parallel": "{size} are placed together, so at least as many have to run at once",
    "deposed": "the leader of term {latest} plans now, not that of term {term}",
    "count_range": "there are {count} {what}; allowed are {least} to {most}",
    "task_id": "{id} is no task: an id is a number like 812, or 812.17 for one task of an array",
    "range_limit": "there are {count} keys, and one answer has at most {limit}: set a limit",
    "cursor": "the cursor is malformed; pass on the one of the page before, unchanged",
    "hashes": "hashes have {size} bytes each, and are given one after the other",
}


class _Reworded(str):
    """A message that carries its released text. msgspec encodes only a plain `str`, so convert it first."""

    __slots__ = ("released",)
    released: str


def reworded(key: str, template: str, /, **values: Any) -> str:
    """Format today's `template` and `RELEASED[key]` with the same values.

    Pass the result unchanged to `Rejected` or to an error: text built from it loses the released form.
    """
    message = _Reworded(template.format(**values))
    message.released = RELEASED[key].format(**values)
    return message


def released_text(message: str) -> str:
    """Return the wording that older releases gave a message."""
    return message.released if isinstance(message, _Reworded) else message

"""Runs `rclone mount` against the S3 gateway.

The keys travel in the environment, and the user's own rclone and AWS settings are ignored. A cache with files
that were not uploaded is never deleted.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from raftos.common.home import home
from raftos.errors import InvalidInput, RaftosError
from raftos.rpc.access import S3Keys

FUSE_DEVICE = Path("/dev/fuse")
POLL_S = 0.1
TIMEOUT_S = 30.0
UPLOAD_TIMEOUT_S = 600.0


def check_installation() -> None:
    """Check the mount's prerequisites. Raises a RaftosError that names the one to install."""
    if not shutil.which("rclone"):
        raise RaftosError(
            "rclone is not installed; run `apt install rclone`, or see https://rclone.org/install"
        )
    _fusermount()
    if not os.access(FUSE_DEVICE, os.R_OK | os.W_OK):
        raise RaftosError(
            f"cannot open {FUSE_DEVICE}; run `modprobe fuse`, or start the container with "
            "`--device /dev/fuse --cap-add SYS_ADMIN`"
        )


def _fusermount() -> str:
    if found := shutil.which("fusermount3") or shutil.which("fusermount"):
        return found
    raise RaftosError("FUSE is not installed; run `apt install fuse3` or `dnf install fuse3`")


def check_mount_point(directory: Path) -> None:
    """Raises InvalidInput unless it is an empty directory."""
    if os.path.ismount(directory):
        raise InvalidInput(f"{directory} is already a mount point; unmount it, or choose another directory")
    try:
        if any(directory.iterdir()):
            raise InvalidInput(f"{directory} is not empty; choose an empty directory")
    except OSError as error:
        raise InvalidInput(
            f"cannot mount on {directory}: {error.strerror}; give an empty directory"
        ) from error


def stores_empty_directories() -> bool:
    return b"--s3-directory-markers" in _output_of("rclone", "help", "flags")


def _output_of(*command: str) -> bytes:
    try:
        return subprocess.run(command, capture_output=True, check=False, timeout=TIMEOUT_S).stdout
    except subprocess.TimeoutExpired as error:
        raise RaftosError(f"`{' '.join(command)}` did not finish in {TIMEOUT_S:g} s") from error


def _environment(keys: S3Keys, path: str) -> dict[str, str]:
    """Backend options are variables, because an older rclone ignores those that it does not know."""
    options = {
        "TYPE": "s3",
        "PROVIDER": "Other",
        "ENDPOINT": keys.endpoint,
        "ACCESS_KEY_ID": keys.access_key,
        "SECRET_ACCESS_KEY": keys.secret_key,
        "DIRECTORY_MARKERS": "true",
        "NO_CHECK_BUCKET": str(path != "/").lower(),  # A restricted token may not create its bucket.
        "CHUNK_SIZE": "16M",
    }
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("AWS_", "RCLONE_", "RAFTOS_")) and not name.lower().endswith("_proxy")
    }
    isolated = {
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "RCLONE_CONFIG": os.devnull,
    }
    return inherited | isolated | {f"RCLONE_CONFIG_RAFTOS_{name}": value for name, value in options.items()}


def _pending_uploads(cache: Path) -> int:
    """Count the files that rclone's cache marks as dirty. An unreadable mark counts too."""
    count = 0
    for folder, _, names in os.walk(cache / "vfsMeta"):
        for name in names:
            try:
                count += bool(json.loads(Path(folder, name).read_bytes()).get("Dirty", True))
            except (OSError, ValueError):
                count += 1
    return count


class Mount:
    def __init__(self, path: str, directory: Path, say: Callable[[str], None]) -> None:
        self._path = path
        self._directory = directory
        self._say = say
        self._stop_requests = 0

    def request_stop(self) -> None:
        """Request a stop from a signal handler. A second request ends the wait for uploads."""
        self._stop_requests += 1

    def run(self, keys: S3Keys, authority: str, *, read_only: bool, cache: bool) -> None:
        """Serve until stopped or unmounted. Raises RaftosError."""
        home().mkdir(0o700, parents=True, exist_ok=True)
        scratch = Path(tempfile.mkdtemp(prefix="mount-", dir=home()))
        command = ["rclone", "mount", f"raftos:{self._path[1:]}", str(self._directory)]
        command += ["--dir-cache-time=2s", "--poll-interval=0", "--use-server-modtime"]
        command += [f"--cache-dir={scratch}", f"--vfs-cache-mode={'writes' if cache else 'off'}"]
        command += ["--vfs-write-back=1s"] if cache else []
        command += ["--read-only"] if read_only else []
        try:
            if authority:
                (scratch / "ca.pem").write_text(authority, "ascii")
                command.append(f"--ca-cert={scratch / 'ca.pem'}")
            # In its own session, so that Ctrl-C does not end it before the uploads.
            process = subprocess.Popen(
                command, env=_environment(keys, self._path), stdin=subprocess.DEVNULL, start_new_session=True
            )
            try:
                self._serve(process, scratch)
            finally:
                self._unmount(process)
        finally:
            if pending := _pending_uploads(scratch):
                raise RaftosError(
                    f"files not uploaded: {pending}; their contents are kept in {scratch / 'vfs'}"
                )
            shutil.rmtree(scratch)

    def _serve(self, process: subprocess.Popen[bytes], scratch: Path) -> None:
        def wait(condition: Callable[[], object], timeout_s: float) -> None:
            deadline = time.monotonic() + timeout_s
            while process.poll() is None and not condition() and time.monotonic() < deadline:
                time.sleep(POLL_S)
            if process.returncode:
                raise RaftosError(f"rclone ended with status {process.returncode}; see its messages above")

        wait(lambda: self._stop_requests or os.path.ismount(self._directory), TIMEOUT_S)
        if not self._stop_requests and process.returncode is None:
            if not os.path.ismount(self._directory):
                raise RaftosError(f"rclone did not mount {self._directory} in {TIMEOUT_S:g} s")
            self._say(f"Mounted {self._path} on {self._directory}. Ctrl-C unmounts it.")
        wait(lambda: self._stop_requests, float("inf"))
        if process.returncode is None and _pending_uploads(scratch):
            with suppress(OSError):  # The terminal may be gone.
                self._say("Waiting for uploads. Ctrl-C stops waiting.")
            wait(lambda: self._stop_requests > 1 or not _pending_uploads(scratch), UPLOAD_TIMEOUT_S)

    def _unmount(self, process: subprocess.Popen[bytes]) -> None:
        process.terminate()
        try:
            process.wait(TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        try:
            shutil.disk_usage(self._directory)
        except OSError:  # rclone leaves a dead mount behind if it was busy or killed.
            _output_of(_fusermount(), "-uz", str(self._directory))

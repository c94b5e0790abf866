"""The encrypted directories of one node, and how they are created and unlocked.

    DATA/           the data directory
    DATA.private/   the cluster secret and other credentials, with symbolic links in their usual places
    DATA.keyring    the wrapped data key; durable before anything is encrypted with it
    DATA.plaintext  instead of these two: an empty file that records `--plaintext`

`unlock` comes before any look into them, because in a locked directory every file appears to be missing.
"""

from __future__ import annotations

import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftos.common.durable import DRAFT, make_folder, sync_folder, write_file, write_json
from raftos.common.home import home
from raftos.config import AgentConfig, Config, load, load_agent, task_directories
from raftos.config.env import apply_overrides
from raftos.encryption import fscrypt
from raftos.encryption.key_source import SET_KEY, KeySource, configured_source, reject_empty_key_variable
from raftos.encryption.keyring import Keyring, load_keyring, wrap
from raftos.errors import Conflict, StartupError

PRIVATE = ".private"
PLAINTEXT = ".plaintext"


class NodeStorage:
    """Methods raise StartupError with the remedy."""

    def __init__(self, data: Path, source: KeySource | None = None) -> None:
        self.data = Path(os.path.realpath(data))
        self.private = Path(f"{self.data}{PRIVATE}")
        self.keyring_file = Path(f"{self.data}.keyring")
        self.source = source or configured_source()

    @classmethod
    def of(cls, config_file: Path, source: KeySource | None = None) -> NodeStorage:
        """The storage of a configuration file, which may itself be locked, or not written yet."""
        target = Path(os.path.realpath(config_file)).parent
        if target.suffix == PRIVATE and os.path.islink(config_file):  # noqa: PTH114 - it never raises
            return cls(target.with_suffix(""), source)
        with suppress(StartupError):  # The caller reports an invalid configuration when it loads it.
            config = load_agent(config_file) or load(config_file)
            data = Path(config.data_dir)
            source = source or configured_source(config)
            moved = cls(config_file.parent / data.name, source)
            return moved if moved.is_encrypted and not os.path.lexists(data.parent) else cls(data, source)
        return cls(config_file.parent / "data", source)

    @property
    def is_encrypted(self) -> bool:
        return os.path.lexists(self.keyring_file)

    @property
    def has_key(self) -> bool:
        """Whether the node is encrypted, or `unlock` will encrypt it."""
        return self.is_encrypted or self.source is not None

    def keyring(self) -> Keyring | None:
        """None for a node that raftos has not encrypted."""
        found = load_keyring(self.keyring_file)
        if found is None and (fscrypt.key_id_of(self.private) or fscrypt.is_locked(self.data)):
            raise StartupError(
                f"{self.data} is encrypted, but {self.keyring_file} is missing; restore that file, or rejoin "
                "with a new directory"
            )
        return found

    def unlock(self) -> bytes | None:
        """Unlock the node, or encrypt a new one that has a key source. Returns the data key, if any."""
        keyring = self.keyring()
        with self.reporting():
            if keyring is None:
                if self.source is None:
                    if not any(self.data.glob("*")):
                        reject_empty_key_variable()
                    return None
                keyring = self._create(self.source)
            if keyring.converting:
                raise StartupError(
                    f"the encryption of {self.data} is not finished; run `raftos encryption enable` again"
                )
            key = keyring.unwrap(self.source)[0]
            for directory in (self.data, self.private):
                ensure_encrypted(directory, key)
            withdraw_plaintext(self.data)
            return key

    def _create(self, source: KeySource) -> Keyring:
        make_folder(self.data.parent)
        self.check_layout(source)
        with self.exclusively():
            if (keyring := self.keyring()) is None:
                key = os.urandom(fscrypt.KEY_BYTES)
                keyring = wrap([key], source)
                fscrypt.add_key(self.data.parent, key)
                _require_empty(self.data)
                write_json(self.keyring_file, keyring)
            return keyring

    def check_layout(self, source: KeySource) -> None:
        """Reject what cannot be encrypted, or could never be unlocked."""
        if self.data.is_mount():
            raise StartupError(f"{self.data} is a mount point; move the data into a directory below it")
        if fscrypt.key_id_of(self.data.parent):
            raise StartupError(f"{self.data.parent} is already encrypted by another tool; set no key")
        if source.file and {self.data, self.private} & set(Path(source.file).resolve().parents):
            raise StartupError(f"{source} is inside the directory that it unlocks; move it to another disk")

    def protect(self, file: Path, default: bytes | None = None) -> Path:
        """On an encrypted node, move a file into the private directory. Returns the path to write to."""
        target = self.private / file.name
        if not self.is_encrypted:
            return file
        if file.is_symlink():
            return file.resolve()
        with self.reporting():
            if file.exists():
                with file.open("rb") as original:
                    write_file(target, original.read())
                    _link(file, target)
                    _erase(original.fileno())
            else:
                if default is not None and not target.exists():
                    write_file(target, default)
                _link(file, target)
        return target

    def protect_contexts(self) -> None:
        """Protect the saved admin token, if this node is the one that lives in RAFTOS_HOME."""
        if self.is_encrypted and self.data.parent == (home() / "member").resolve():
            self.protect(home() / "contexts.json", b"{}")

    def protect_credentials(self, config_file: Path, config: Config | AgentConfig) -> None:
        """Protect an agent's token or a member's secret, if it lies beside the data directory."""
        file = Path(config.secret_file) if isinstance(config, Config) else config_file
        if file.parent.resolve() == self.data.parent and file.exists():
            self.protect(file)
        self.protect_contexts()

    def warnings(self, config_file: Path, config: Config | AgentConfig) -> list[str]:
        """Return warnings about data that a stolen disk would still reveal."""
        if (keyring := self.keyring()) is None:
            return []
        files = {"the key file": (self.source or keyring.source).file}
        if isinstance(config, Config):
            files |= {"the cluster secret": config.secret_file, "the saved logins": f"{home()}/contexts.json"}
        else:
            files["the agent's token"] = str(config_file)
        return [
            f"{file} ({what}) is not encrypted and is on the data's volume; move it off that disk"
            for what, file in files.items()
            if file and self._is_exposed(Path(file).resolve())
        ]

    def _is_exposed(self, file: Path) -> bool:
        try:
            return file.stat().st_dev == self.data.stat().st_dev and not fscrypt.key_id_of(file.parent)
        except OSError:
            return False

    @contextmanager
    def exclusively(self) -> Iterator[None]:
        """Keep other processes from changing the keyring. Raises Conflict."""
        lock = Path(f"{self.keyring_file}.lock")
        lock.touch(0o600)
        with locked(lock, f"another process is changing the encryption of {self.data}; wait for it"):
            yield

    @contextmanager
    def reporting(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StartupError(f"cannot set up encryption for {self.data}: {error}") from error


def unlock_node(config_file: Path) -> bytes | None:
    """Unlock the node of a configuration file. Returns the data key, if any. Raises RaftosError."""
    storage = NodeStorage.of(config_file)
    if storage.keyring() is None and load_agent(config_file) is None:
        load(config_file)  # Create nothing for an invalid configuration.
    key = storage.unlock()
    if key is not None:
        named = (load_agent(config_file) or load(config_file)).data_dir
        if Path(named).resolve() != storage.data:
            raise StartupError(f"the encrypted data is in {storage.data}; correct data_dir in {config_file}")
    return key


def will_encrypt(data: Path) -> bool:
    """Whether a data directory is encrypted, or will inherit another tool's encryption when it is created."""
    return fscrypt.key_id_of(data if data.exists() else data.parent) is not None


def declare_plaintext(data: Path) -> None:
    """Durably record `--plaintext` for a member without a key. Raises StartupError."""
    if will_encrypt(data) or is_declared_plaintext(data):
        return
    try:
        make_folder(data.parent)
        write_file(_plaintext_file(data), b"")
    except OSError as error:
        raise StartupError(f"cannot record --plaintext beside {data}: {error.strerror}") from error


def is_declared_plaintext(data: Path) -> bool:
    return os.path.lexists(_plaintext_file(data))


def withdraw_plaintext(data: Path) -> None:
    """Delete the record of `--plaintext`, so that it does not excuse a key that is lost later."""
    with suppress(OSError):  # It is usually absent, and the next start tries again.
        _plaintext_file(data).unlink()


def _plaintext_file(data: Path) -> Path:
    return Path(os.path.realpath(data) + PLAINTEXT)


def require_encrypted(data: Path, name: str) -> None:
    """Raise StartupError unless a new member of an encrypted cluster is encrypted or declared plaintext."""
    if will_encrypt(data) or is_declared_plaintext(data):
        return
    # A key alone encrypts only an empty directory.
    remedy = "run `raftos encryption enable` on this host" if any(data.glob("*")) else SET_KEY
    raise StartupError(
        f"the cluster is encrypted at rest, but {name} would store its data unencrypted; {remedy}, or "
        "allow that with --plaintext, and repeat the command. To give up the join, stop its service "
        f"and run `raftos node remove {name}`"
    )


@contextmanager
def locked(path: Path, refusal: str, mode: int = fcntl.LOCK_EX) -> Iterator[None]:
    """Hold the lock on a file or directory. Raises Conflict with `refusal`, OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        try:
            fcntl.flock(descriptor, mode | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Conflict(refusal) from None
        yield
    finally:
        os.close(descriptor)


def ensure_encrypted(directory: Path, key: bytes, mode: int = 0o700) -> None:
    """Unlock a directory; create and encrypt it if it is missing or empty. Raises StartupError, OSError."""
    key_id = fscrypt.add_key(directory.parent, key)
    with suppress(FileExistsError):
        directory.mkdir(mode)
        directory.chmod(mode)
    if (found := fscrypt.key_id_of(directory)) == key_id:
        return
    if found is not None:
        raise StartupError(f"{directory} is encrypted with another data key; restore its own .keyring file")
    require_own(directory)
    _require_empty(directory)
    fscrypt.encrypt(directory, key_id)
    sync_folder(directory)
    sync_folder(directory.parent)


def outside_directories(config: Config | AgentConfig, key: bytes) -> tuple[Path, ...]:
    """The directories of tasks that run as other users, once their filesystem has the key."""
    config = apply_overrides(config)
    if os.geteuid() != 0 or config.task_user == "root" or (isinstance(config, Config) and not config.tasks):
        return ()
    directories = task_directories(config)
    try:
        for directory in directories:
            fscrypt.add_key(directory.parent, key)
    except (StartupError, OSError) as error:
        raise StartupError(
            f"the working directories of tasks cannot be encrypted: {error}. Alternatively set task_dir to a "
            "directory on the data's volume that all users can enter, or turn tasks off"
        ) from error
    return directories


def require_own(directory: Path) -> None:
    status = directory.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid():
        raise StartupError(f"{directory} is not a directory of this user; run this as the daemon's user")


def _require_empty(directory: Path) -> None:
    if directory.exists() and any(directory.iterdir()):
        raise StartupError(
            f"{directory} holds unencrypted data; stop the node and run `raftos encryption enable`"
        )


def _link(file: Path, target: Path) -> None:
    draft = file.with_name(file.name + DRAFT)
    draft.unlink(missing_ok=True)
    draft.symlink_to(os.path.relpath(target, file.parent.resolve()))
    draft.replace(file)
    sync_folder(file.parent)


def _erase(descriptor: int) -> None:
    """Overwrite an open file that has no name left, since its freed blocks would keep the plaintext."""
    status = os.fstat(descriptor)
    if status.st_nlink == 0 and status.st_uid == os.geteuid():
        os.fchmod(descriptor, 0o600)
        with Path(f"/proc/self/fd/{descriptor}").open("r+b") as file:
            file.write(bytes(status.st_size))
            file.flush()
            os.fsync(file.fileno())

"""One frozen configuration for each member, read once and validated with sentences.

A member reads a JSON file (`python -m raftos --config FILE`). Times are milliseconds, sizes bytes.
"""

from __future__ import annotations

import ipaddress
import re
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from raftos.common.durable import write_json
from raftos.common.textinput import read_text
from raftos.errors import InvalidInput, StartupError

MIN_INTERVAL_MS = 1_000
MAX_SNAPSHOT_KEEP = 100
MAX_CONFIG_BYTES = 4 << 20
MAX_PORT = 65_535
API_PORT, PEER_PORT = 4001, 4002
EVERYWHERE = frozenset({"", "0.0.0.0", "::"})  # noqa: S104 - these are compared, and listened on if asked for
"""Hosts that stand for every interface."""
_PORT = re.compile("[0-9]{1,5}")
_HOST_NAME = re.compile(r"(?=.{1,253}\Z)(\*\.)?[a-z0-9-]{1,63}(\.[a-z0-9-]{1,63})*", re.IGNORECASE | re.ASCII)
_LEAST = {
    "request_timeout_ms": 1,
    "down_after_ms": 1_000,
    "lagging_entries": 0,
    "lagging_after_ms": 0,
    "clock_skew_ms": 0,
    "snapshot_log_bytes": 1024 * 1024,
    "etcd_keep_history_s": 60,
}
_INTERVALS = ("snapshot_interval_ms", "scan_interval_ms")
_UNITS_S = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}


class Voter(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One member to begin with, or to find the cluster by. The id is minted; addresses are attributes."""

    id: str
    name: str
    peer_address: str
    endpoint: str


class Config(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of one member."""

    cluster: str
    """The cluster's name, for people."""
    cluster_id: str
    """The cluster's minted id: a data directory of another cluster is refused."""
    member_id: str
    name: str
    data_dir: str
    secret_file: str
    """A file (mode 0600) with the shared secret, 32 bytes as hex; two such lines while it changes."""
    voters: tuple[Voter, ...]
    """Those the cluster began with; of a member that joined later, those it finds the cluster by."""
    peer_address: str
    """host:port to listen on for peers; `:port` for every interface. Beyond loopback it takes `tls`."""
    api_address: str
    """host:port to listen on for the API, in the same way."""
    tls: bool = False
    """Both ports speak TLS, with certificates that follow from the secret. Alike on all members."""
    advertised_peer_address: str | None = None
    """host:port that peers are told to dial, by default `peer_address`; empty: they are told nothing.
    A name is looked up at each dial."""
    advertised_endpoint: str | None = None
    """The URL of the API that others are told, by default made of `api_address`."""
    names: tuple[str, ...] = ()
    """Further host names and addresses that the API is asked under, for its certificate."""
    heartbeat_ms: int = 100
    election_timeout_ms: int = 500
    """A follower that hears nothing for one to two of these starts a pre-vote."""
    request_timeout_ms: int = 10_000
    """How long the API waits for agreement when the request does not say."""
    down_after_ms: int = 5_000
    """A member the leader has not heard from for this long is marked down."""
    joined: bool = False
    """This member came later: its log, not `voters`, tells it who votes."""
    snapshot_log_bytes: int = 64 * 1024 * 1024
    """A snapshot is made when the log has grown by so much since the last one."""
    snapshot_interval_ms: int = 0
    """A snapshot is made at least so often while there is anything new; 0 for never."""
    snapshot_keep: int = 2
    """So many snapshots are kept, the newest ones."""
    lagging_entries: int = 10_000
    """A member that stays this many entries behind the commit index ..."""
    lagging_after_ms: int = 10_000
    """... for this long raises the alarm LAGGING."""
    clock_skew_ms: int = 1_000
    """A member whose wall clock differs from the leader's by more raises the alarm CLOCK_SKEW."""
    scan_interval_ms: int = 3_600_000
    """How long the state is left alone between two scans for damage; 0 for none."""
    tasks: bool = True
    """This machine runs tasks."""
    task_user: str | None = None
    """The user of the system that tasks run as: by default the daemon's own, and `nobody` if that is root."""
    task_uid_base: int = 0
    """Each principal's tasks run with a uid of their own, from this one up; 0: all run as `task_user`."""
    task_home_dir: str | None = None
    """The directory for the homes of those uids; by default one in `task_dir`."""
    task_accounts: dict[str, str] = {}
    """Existing system accounts for the tasks of these raftos users."""
    task_env: dict[str, str] = {}
    """Default environment variables of tasks, such as a proxy or a package index."""
    task_memory_bytes: int = 0
    """The memory limit of tasks that reserve no memory; 0: none."""
    task_max_processes: int = 0
    """The limit on a task's processes and threads; 0: none, and 4,096 for sessions."""
    containers: bool = False
    """Run admins' tasks that have an image, with podman as root."""
    task_address: str | None = None
    """The host at which other nodes reach this node's tasks; detected by default."""
    resources: dict[str, int] = {}
    """Countable things this machine has for tasks, besides or instead of those it finds."""
    labels: dict[str, str] = {}
    """Labels by which tasks choose machines."""
    dns_listen: str | None = None
    """host:port for service discovery over DNS, on UDP and TCP; off by default."""
    etcd_listen: str | None = None
    """host:port to listen on for software that speaks etcd's protocol; by default nobody listens."""
    etcd_open: bool = False
    """Whoever reaches that listener needs no login; for loopback only."""
    etcd_keep_history_s: int = 3_600
    """How long old versions of etcd's keys are kept, for watches and for reads at an old revision."""
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    encryption_key_file: str | None = None
    """A file with the key for encryption at rest."""
    encryption_key_command: str | None = None
    """A shell command that prints that key."""
    task_dir: str | None = None
    """Where tasks that run as other users get their directories; by default `/var/tmp`."""
    cold_dir: str | None = None
    """A directory on a large, slow disk, for file contents that are rarely read."""
    cold_after: str = "30d"
    """How long contents stay unread before they move there."""

    @property
    def cold_after_s(self) -> int:
        return int(self.cold_after[:-1]) * _UNITS_S[self.cold_after[-1]]

    @property
    def told_etcd_endpoint(self) -> str:
        """The URL of the listener for etcd's protocol: the host of the API, with that port."""
        scheme, _, rest = self.told_endpoint.partition("://")
        port = (self.etcd_listen or "").rpartition(":")[2]
        return f"{scheme}://{rest.rpartition(':')[0]}:{port}"

    @property
    def told_peer_address(self) -> str:
        """What peers are told to dial; empty for nothing."""
        told = self.advertised_peer_address
        return self.peer_address if told is None else told

    @property
    def told_endpoint(self) -> str:
        """The URL of the API as others are told it."""
        own = self.voter(self.member_id)
        scheme = "https" if self.tls else "http"
        return self.advertised_endpoint or (own.endpoint if own else f"{scheme}://{self.api_address}")

    def voter(self, member_id: str) -> Voter | None:
        return next((voter for voter in self.voters if voter.id == member_id), None)


class Restore(msgspec.Struct, frozen=True, kw_only=True):
    """The backup that empty seeds bootstrap their cluster from."""

    target: str
    backup_id: str | None = None
    passphrase_file: str | None = None
    paused: bool = False


class Start(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A member that finds its cluster by itself, or begins it with others: `raftos start --seeds`.

    Hosts are `host:port` of the API; the port for peers is the next one. TLS is always on.
    """

    folder: str
    """Everything it keeps is in there."""
    name: str
    advertise: str
    """The host that others find it by. A name: addresses may change with each start."""
    listen: str
    """host:port to listen on; `:port` for every interface."""
    seeds: tuple[str, ...]
    """The first members of a new cluster, alike on all of them. The first one begins it."""
    service: str = ""
    """One name for all members, where there is one."""
    secret_file: str
    incarnation: str = ""
    """It changes when the machine is a new one, and not when its processes start again."""
    cluster: str = "main"
    """The name of a cluster that begins here."""
    tasks: bool | None = None
    """Whether it runs tasks; None: as before, and at first it does."""

    @property
    def endpoint(self) -> str:
        return f"https://{self.advertise}"

    @property
    def peer_address(self) -> str:
        return next_port(self.advertise)

    restore: Restore | None = None


class AgentConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="agent"):
    """The settings of a machine that runs tasks and is no member; the file also holds its credential."""

    cluster: str
    """The cluster's name, for people."""
    member_id: str
    """Its own minted id."""
    name: str
    data_dir: str
    endpoints: tuple[str, ...]
    """URLs of members; the agent keeps them current."""
    token: str
    authority: str = ""
    """The certificate of the cluster, as PEM."""
    task_user: str | None = None
    task_uid_base: int = 0
    task_home_dir: str | None = None
    task_accounts: dict[str, str] = {}
    task_env: dict[str, str] = {}
    task_memory_bytes: int = 0
    task_max_processes: int = 0
    containers: bool = False
    task_address: str | None = None
    resources: dict[str, int] = {}
    labels: dict[str, str] = {}
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    encryption_key_file: str | None = None
    encryption_key_command: str | None = None
    task_dir: str | None = None


class TaskDirectories(NamedTuple):
    work: Path
    homes: Path


def task_directories(config: Config | AgentConfig) -> TaskDirectories:
    """The directories for tasks that run as other users, who cannot enter the data directory."""
    shared = Path(config.task_dir or "/var/tmp").absolute()  # noqa: S108 - their owner is checked before use
    work = shared / f"raftos-{config.member_id}"
    return TaskDirectories(work, Path(config.task_home_dir or f"{work}-home"))


_ALWAYS_SAVED = """
    cluster cluster_id member_id name data_dir secret_file voters peer_address api_address tls
    advertised_peer_address advertised_endpoint names heartbeat_ms election_timeout_ms request_timeout_ms
    down_after_ms joined snapshot_log_bytes snapshot_interval_ms snapshot_keep lagging_entries
    lagging_after_ms clock_skew_ms scan_interval_ms tasks task_user resources labels etcd_listen etcd_open
    etcd_keep_history_s log_level endpoints token authority
"""
"""The settings of version 0.1.0."""


def save(path: Path, config: Config | AgentConfig) -> None:
    """Write a configuration durably. Raises OSError.

    Newer settings are left out at their defaults, because a release rejects settings that it does not know.
    """
    values = msgspec.to_builtins(config)
    for field in msgspec.structs.fields(config):
        default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        if field.name not in _ALWAYS_SAVED.split() and getattr(config, field.name) == default:
            values.pop(field.name, None)
    write_json(path, values)


def load_agent(path: Path) -> AgentConfig | None:
    """Read the configuration of an agent; None if the file is that of a member, or cannot be read."""
    try:
        return msgspec.json.decode(read_text(path, MAX_CONFIG_BYTES), type=AgentConfig)
    except (OSError, InvalidInput, msgspec.MsgspecError):
        return None


def split_address(address: str) -> tuple[str, int]:
    """`"127.0.0.1:4001"` -> `("127.0.0.1", 4001)`. Raises StartupError with a sentence."""
    host, colon, port = address.rpartition(":")
    if not colon or not _PORT.fullmatch(port) or int(port) > MAX_PORT:
        raise StartupError(f"address {address!r} is not host:port; write it like 127.0.0.1:4001")
    return host.strip("[]"), int(port)


def with_port(host: str, port: int) -> str:
    """`db1` -> `db1:4001`, `::1` -> `[::1]:4001`; one that has a port keeps it."""
    name, colon, own_port = host.rpartition(":")
    if colon and own_port.isdigit() and (":" not in name or name.startswith("[")):
        return host
    return f"[{host}]:{port}" if ":" in host and not host.startswith("[") else f"{host}:{port}"


def next_port(address: str) -> str:
    """The port for peers beside that of the API: `"db1:4001"` -> `"db1:4002"`."""
    host, _, port = address.rpartition(":")
    return f"{host}:{int(port) + 1}"


def is_host(text: str) -> bool:
    """Whether a certificate can hold this: an IP address, or a DNS name with an optional wildcard."""
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return _HOST_NAME.fullmatch(text) is not None
    return True


def remote_host(address: tuple[str, int]) -> str:
    """The host of a socket address. A dual-stack socket reports IPv4 clients as `::ffff:10.0.0.1`."""
    host = address[0]
    return host.removeprefix("::ffff:") if "." in host else host


def is_loopback(address: str) -> bool:
    """Whether `host:port` stays on this machine. Raises StartupError where it is no address."""
    host, _ = split_address(address)
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _check_addresses(config: Config) -> None:
    for setting, told in (
        ("api_address", "advertised_endpoint"),
        ("peer_address", "advertised_peer_address"),
    ):
        address = getattr(config, setting)
        if not is_loopback(address) and not config.tls:
            raise StartupError(
                f"{setting} {address!r} is not a loopback address, and its traffic would be unencrypted; "
                "set `tls` to true, for all members, or use 127.0.0.1"
            )
        if split_address(address)[0] in EVERYWHERE and getattr(config, told) is None:
            raise StartupError(
                f"{setting} {address!r} is not an address that others can connect to; set {told} as well"
            )


def _check_etcd(config: Config) -> None:
    if config.etcd_listen is None or is_loopback(config.etcd_listen):
        return
    if config.etcd_open:
        raise StartupError(
            f"etcd_listen {config.etcd_listen!r} is not a loopback address, so its users have to log in; "
            "set etcd_open to false, or use 127.0.0.1"
        )
    if not config.tls:
        raise StartupError(
            f"etcd_listen {config.etcd_listen!r} is not a loopback address, and its traffic would be "
            "unencrypted; set `tls` to true, for all members, or use 127.0.0.1"
        )


def _check_cold_tier(config: Config) -> None:
    if not re.fullmatch("[1-9][0-9]{0,8}[smhd]", config.cold_after):
        raise StartupError("cold_after has to be a positive whole number with s, m, h or d, such as 30d")
    if config.cold_dir:
        path = Path(config.cold_dir)
        if not path.is_absolute() or path.is_relative_to(config.data_dir):
            raise StartupError("cold_dir has to be an absolute path outside the data directory")


def validate(config: Config) -> Config:
    """The same configuration, or StartupError with one sentence for the first thing wrong."""
    _check_addresses(config)
    _check_etcd(config)
    _check_cold_tier(config)
    if config.dns_listen:
        split_address(config.dns_listen)
    ids = [voter.id for voter in config.voters]
    if len(set(ids)) != len(ids):
        raise StartupError("two voters share one id; every member needs an id of its own")
    if config.joined == (config.member_id in ids):
        raise StartupError(_NOT_IN_ITS_PLACE[config.joined].format(config.member_id))
    if not 10 <= config.heartbeat_ms * 3 < config.election_timeout_ms:
        raise StartupError(
            "heartbeat_ms has to be at least 4, and election_timeout_ms more than three times heartbeat_ms"
        )
    for setting in (*_LEAST, *_INTERVALS, "snapshot_keep"):
        check_range(setting, getattr(config, setting))
    return config


def check_range(setting: str, value: int) -> None:
    """Raise StartupError if a numeric setting is out of range."""
    if value < (least := _LEAST.get(setting, value)):
        raise StartupError(f"{setting} has to be at least {least}")
    if setting in _INTERVALS and value != 0 and value < MIN_INTERVAL_MS:
        raise StartupError(
            f"{setting} has to be 0 (never) or at least {MIN_INTERVAL_MS}, which is one second"
        )
    if setting == "snapshot_keep" and not 1 <= value <= MAX_SNAPSHOT_KEEP:
        raise StartupError(f"snapshot_keep has to be from 1 to {MAX_SNAPSHOT_KEEP}")


_NOT_IN_ITS_PLACE = {
    False: "member {!r} is not among the voters; add it to `voters` or correct `member_id`",
    True: (
        "member {!r} joined later, so it must not be listed in `voters`; remove it there, or remove `joined`"
    ),
}


def load(path: Path) -> Config:
    """Read and validate a member's configuration. Raises StartupError."""
    try:
        raw = read_text(path, MAX_CONFIG_BYTES)
    except OSError as error:
        raise StartupError(f"cannot read the configuration {path}: {error.strerror}") from error
    except InvalidInput as error:
        raise StartupError(f"cannot read the configuration: {error}") from error
    try:
        return validate(msgspec.json.decode(raw, type=Config))
    except msgspec.MsgspecError as error:
        raise StartupError(f"the configuration {path} is invalid: {error}") from error

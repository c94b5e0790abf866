"""Services: programs that the cluster keeps running, and finds by name.

An instance is one task. A **version** is the command, its task options, volumes and health check; changing
any of them starts a rolling update. The owner and admins can change a service; operators can also scale and
stop it.

| instance  | in discovery | next                                                           |
|-----------|--------------|----------------------------------------------------------------|
| starting  | no           | healthy; stopping at the deadline                              |
| healthy   | yes          | unhealthy; draining when it is replaced or no longer needed    |
| unhealthy | no           | healthy; stopping at the deadline                              |
| draining  | no           | stopping after `drain_ms`                                      |
| stopping  | no           | removed when its task ends, as is an instance in any phase     |
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from raftos.errors import InvalidInput
from raftos.levels import CHECK_HOST_SINCE, ROLLOUTS_SINCE, SERVICES_SINCE, VOLUMES_SINCE
from raftos.state.command import Answers, Command, Event, Query, described
from raftos.state.domains.access import OriginField
from raftos.state.domains.access.team_types import TeamField, check_team_field
from raftos.state.domains.services.settings import (
    MAX_BEFORE_BYTES,
    MAX_REPLICAS,
    HealthCheck,
    Route,
    ServiceSettings,
    TlsOptions,
    check_external_address,
    check_health_check,
    check_host_header,
    check_label,
    check_routes,
)
from raftos.state.domains.tasks import MAX_TEXT_BYTES, Spec, check_no_notify, check_spec
from raftos.state.domains.tasks.spec import check_mount_path
from raftos.state.domains.tasks.types import Task
from raftos.state.domains.volumes import MAX_VOLUMES_PER_SERVICE, check_volume_name
from raftos.state.features import since
from raftos.state.limits import check_count, check_name, check_number, check_text

ServiceName = Annotated[
    str, described("The service's name: a DNS label.", minLength=1, maxLength=63, examples=["web"])
]
Port = Annotated[int, described("Its TCP port.", minimum=1, maximum=65_535)]
Owner = Annotated[str, described("The caller's name. The member sets it and ignores any given value.")]
CheckHost = Annotated[
    str | msgspec.UnsetType,
    described(
        "The `Host` header of an HTTP check; if empty, the first route's host or else the address. "
        "If omitted, an HTTP check keeps the one that it has."
    ),
    since(CHECK_HOST_SINCE),
]
ONE_WRITER = "a volume has one writer, so its service has at most one instance"


class ServiceCommand(Command, frozen=True):
    """The base of the commands of this domain."""

    since: ClassVar[int] = SERVICES_SINCE

    name: ServiceName

    def validate(self) -> None:
        check_label("service name", self.name)


def _check_no_role(spec: Spec) -> None:
    """Reject a step or a driver: the `before` command would run other code with that role."""
    if spec.job and spec.job.role != "job":
        raise InvalidInput("a service is neither a step nor a driver; omit `job.role`")


class PutService(ServiceCommand, frozen=True, tag="services.put"):
    """Create or update a service, and start it if it is stopped.

    Rejected with `conflict` if `if_revision` does not match or a route is taken, and with `denied` for
    another owner's service or host.
    """

    spec: Annotated[Spec, described("What each instance runs. It reserves 0.1 core by default.")]
    check: Annotated[HealthCheck | None, described("By default `tcp` with a port, else `none`.")] = None
    fixed_ports: Annotated[dict[str, int], described("Numbers for some of the spec's ports.")] = (
        msgspec.field(default_factory=dict)
    )
    settings: Annotated[ServiceSettings, described("Count, placement and routes.")] = ServiceSettings()
    keep_env: Annotated[tuple[str, ...], described("Variables that keep their current value.")] = ()
    if_revision: Annotated[int | None, described("The expected revision; 0 for a new service.")] = None
    tls: Annotated[TlsOptions | None, described("Turns on certificates for mutual TLS.")] = None
    owner: Owner = ""
    origin: OriginField = msgspec.UNSET
    volumes: Annotated[
        dict[str, str] | msgspec.UnsetType,
        described("Volumes, each with its path in a container or else empty. Required if it has any."),
        since(VOLUMES_SINCE),
    ] = msgspec.UNSET
    before: Annotated[
        str | msgspec.UnsetType,
        described(
            "A shell command that must succeed once before a version's first instance starts. "
            "Required if it has one."
        ),
        since(ROLLOUTS_SINCE),
    ] = msgspec.UNSET
    pull: Annotated[
        bool | msgspec.UnsetType,
        described("Make a new version, which looks up the image's tag again."),
        since(ROLLOUTS_SINCE),
    ] = msgspec.UNSET
    check_host: CheckHost = msgspec.UNSET
    team: TeamField = msgspec.UNSET

    def validate(self) -> None:
        super().validate()
        check_team_field(self.team)
        check_host_header(self.check_host or "", self.check)
        spec = self.spec
        if self.volumes:
            self._check_volumes(self.volumes)
        check_text("`before` command", self.before or "", MAX_BEFORE_BYTES, layout=True)
        check_spec(spec)
        check_no_notify(spec)
        _check_no_role(spec)
        self.settings.validate()
        check_number("if_revision", self.if_revision or 0, 0)
        if self.settings.mode == "external":
            raise InvalidInput("an external service is created by `services.register`")
        if spec.retries or spec.preemptible or (spec.lost_after_ms and self.settings.mode != "singleton"):
            option = "preemptible" if spec.preemptible else "retries"
            raise InvalidInput(f"a service takes no `{option}`, and only a singleton takes `lost_after_ms`")
        if spec.on_disconnect and self.settings.mode != "singleton":
            raise InvalidInput(
                "--on-disconnect needs --singleton; other services keep running while disconnected"
            )
        if self.settings.autoscale is not None and spec.needs.get("cpu") == 0:
            raise InvalidInput("autoscaling needs a CPU reservation above 0")
        if self.check is not None:
            check_health_check(self.check)
        if not spec.ports and (self.settings.routes or (self.check and self.check.kind in {"http", "tcp"})):
            raise InvalidInput("a route, or an HTTP or TCP check, needs a port; add one, like --port http")
        for name in spec.ports:
            check_label("port name", name)
        for number in self.fixed_ports.values():
            check_number("a fixed port", number, 1, 65_535)
        if len(set(self.fixed_ports.values())) < len(self.fixed_ports):
            raise InvalidInput("two ports have the same fixed number")
        if not self.fixed_ports.keys() <= set(spec.ports):
            raise InvalidInput("`fixed_ports` names a port that the spec does not have")

    def _check_volumes(self, volumes: dict[str, str]) -> None:
        check_count("volumes", len(volumes), 0, MAX_VOLUMES_PER_SERVICE)
        for name, path in volumes.items():
            check_volume_name(name)
            if path and self.spec.image is None:
                raise InvalidInput(f"only a container mounts a volume at a path; write --volume {name}")
            if path:
                check_mount_path("volume", path, is_absolute=True)
        paths = [*filter(None, volumes.values()), *self.spec.secret_files]
        if len(set(paths)) < len(paths):
            raise InvalidInput("two volumes or secret files have the same path")
        if not self.settings.has_one_instance:
            raise InvalidInput(ONE_WRITER)


class RestartService(ServiceCommand, frozen=True, tag="services.restart"):
    """Replace all instances by a rolling update, with the same image and the current secrets."""

    since: ClassVar[int] = ROLLOUTS_SINCE

    origin: OriginField = msgspec.UNSET


class ScaleService(ServiceCommand, frozen=True, tag="services.scale"):
    """Set the number of instances, and start the service if it is stopped."""

    replicas: Annotated[int, described("The new count.", minimum=0, maximum=MAX_REPLICAS)]
    origin: OriginField = msgspec.UNSET

    def validate(self) -> None:
        super().validate()
        check_number("replicas", self.replicas, 0, MAX_REPLICAS)


class RollBackService(ServiceCommand, frozen=True, tag="services.rollback"):
    """Roll out an earlier version. Rejected with `not_found` if it is no longer kept."""

    version: Annotated[int | None, described("By default the last one that was healthy.", minimum=1)] = None
    origin: OriginField = msgspec.UNSET

    def validate(self) -> None:
        super().validate()
        if self.version is not None:
            check_number("version", self.version, 1)


class StopService(ServiceCommand, frozen=True, tag="services.stop"):
    """Drain and stop all instances, and keep the service."""

    origin: OriginField = msgspec.UNSET


class RemoveService(ServiceCommand, frozen=True, tag="services.remove"):
    """Drain and stop all instances, then delete the service."""

    origin: OriginField = msgspec.UNSET


class ChownService(ServiceCommand, frozen=True, tag="services.chown"):
    """Give a service to another principal, and replace its instances by a rolling update."""

    principal: Annotated[str, described("A user name, `user:NAME`, `token:ID` or `cluster`.", minLength=1)]

    def validate(self) -> None:
        super().validate()
        check_name("principal", self.principal, MAX_TEXT_BYTES)


class RegisterInstance(ServiceCommand, frozen=True, tag="services.register"):
    """Add an instance that runs outside the cluster. The leader checks its health."""

    address: Annotated[str, described("Its IP address.", examples=["192.0.2.7"])]
    port: Port
    check: Annotated[HealthCheck, described("Any kind but `command`.")] = HealthCheck("tcp")
    zone: Annotated[str, described("Its zone, for ordering.")] = ""
    region: Annotated[str, described("Its region, for ordering.")] = ""
    routes: Annotated[tuple[Route, ...] | None, described("Replaces the service's routes.")] = None
    owner: Owner = ""
    origin: OriginField = msgspec.UNSET
    check_host: CheckHost = msgspec.UNSET

    def validate(self) -> None:
        super().validate()
        check_host_header(self.check_host or "", self.check)
        check_external_address(self.address)
        check_number("port", self.port, 1, 65_535)
        check_health_check(self.check)
        if self.check.kind == "command":
            raise InvalidInput("an external instance is checked by http:PATH or tcp, not by a command")
        check_text("zone", self.zone, MAX_TEXT_BYTES)
        check_text("region", self.region, MAX_TEXT_BYTES)
        check_routes(self.routes or ())


class DeregisterInstance(ServiceCommand, frozen=True, tag="services.deregister"):
    """Remove an external instance. Rejected with `not_found`."""

    address: Annotated[str, described("Its IP address.", examples=["192.0.2.7"])]
    port: Port

    def validate(self) -> None:
        super().validate()
        check_external_address(self.address)
        check_number("port", self.port, 1, 65_535)


class ListServices(Query, frozen=True, tag="services.list"):
    """All services, by name."""

    min_level: ClassVar[int] = SERVICES_SINCE


class ShowService(Query, frozen=True, tag="services.show"):
    """A service with its versions and all its instances. `not_found` if there is none."""

    min_level: ClassVar[int] = SERVICES_SINCE

    name: ServiceName

    def validate(self) -> None:
        check_label("service name", self.name)


class ListLostInstances(Query, frozen=True, tag="services.lost"):
    """The instances that may still run on nodes that are down, including those of removed services."""

    min_level: ClassVar[int] = SERVICES_SINCE


class LostInstances(msgspec.Struct, frozen=True):
    items: Annotated[list[Task], described("Their tasks, each with the name of its service.")]


class FindInstances(Query, frozen=True, omit_defaults=True, tag="services.instances"):
    """The healthy instances of a service, nearest first. `not_found` if there is no such service.

    Over GET this is a stale read by default, so it works without a quorum, and it orders by the distance from
    the answering member.
    """

    min_level: ClassVar[int] = SERVICES_SINCE
    point: ClassVar[bool] = True

    name: ServiceName
    near: Annotated[str, described("Order by distance from this node.")] = ""
    zone: Annotated[str, described("The caller's zone; by default that of `near`.")] = ""
    region: Annotated[str, described("The caller's region; by default that of `near`.")] = ""

    def validate(self) -> None:
        check_label("service name", self.name)


class ReadCatalog(Query, frozen=True, tag="services.catalog"):
    """All services with their routes and their healthy instances that have a port, for proxies."""

    min_level: ClassVar[int] = SERVICES_SINCE

    routed: Annotated[bool, described("Only services with a route.")] = False


class ServiceInstance(msgspec.Struct, frozen=True, gc=False):
    """One instance. An external one has no node or version."""

    id: Annotated[str, described("The id of its task, or `ADDRESS:PORT`.")]
    address: str
    port: Annotated[int | None, described("The first of its ports.")]
    ports: dict[str, int]
    node: str | None
    zone: str
    region: str
    version: int | None
    state: Annotated[
        str, described("pending, starting, healthy, unhealthy, unreachable, draining or stopping.")
    ]
    detail: Annotated[str, described("Why its check fails.")] = ""
    tls: Annotated[bool, described("Whether its first port uses TLS.")] = False

    @property
    def endpoint(self) -> str:
        """`ADDRESS:PORT`, as in a URL."""
        return f"[{self.address}]:{self.port}" if ":" in self.address else f"{self.address}:{self.port}"


class ServiceInstances(msgspec.Struct, frozen=True, gc=False):
    items: list[ServiceInstance]


class CatalogEntry(msgspec.Struct, frozen=True):
    """What a proxy needs to know about a service."""

    name: str
    routes: tuple[Route, ...]
    rate_limit: int
    instances: list[ServiceInstance]
    wildcard_routes: Annotated[
        tuple[Route, ...], described("Apart from `routes`, because older gateways reject them.")
    ] = ()
    unhealthy: Annotated[
        list[ServiceInstance], described("Instances that passed their check before, and fail it now.")
    ] = []


class Catalog(msgspec.Struct, frozen=True):
    items: list[CatalogEntry]


class Rollout(msgspec.Struct, frozen=True):
    """The latest change of version."""

    version: int
    state: Annotated[
        str, described("running, complete, rolled_back, or failed with nothing to roll back to.")
    ]
    since_ms: int
    reason: str = ""


class InstanceFailure(msgspec.Struct, frozen=True):
    """The latest failure of an instance; `count` is the number of such failures in a row."""

    task: str
    node: str
    version: int
    reason: str
    at_ms: int
    count: int


class Service(msgspec.Struct, frozen=True, kw_only=True):
    """The status of a service."""

    name: str
    state: Annotated[str, described("healthy, updating, degraded, suspended, stopping, stopped or removing.")]
    owner: str
    principal: str
    revision: Annotated[int, described("The revision of the last change to its definition.")]
    version: int
    desired: int
    healthy: int
    updated: Annotated[int, described("The healthy instances of the current version.")]
    total: Annotated[int, described("All instances, including those that are stopping.")]
    settings: ServiceSettings
    rollout: Rollout
    failure: InstanceFailure | None
    waits_for: Annotated[str, described("Why no further instance can start.")]
    secrets: Annotated[list[str], described("The secrets of the current version.")] = []
    outdated_secrets: Annotated[list[str], described("Those changed since an instance was launched.")] = []


class ServiceVersion(msgspec.Struct, frozen=True):
    """One version. `env` lists the names of the variables, which `spec` leaves out."""

    version: int
    created_ms: int
    spec: Spec
    env: list[str]
    check: HealthCheck | None
    fixed_ports: dict[str, int]
    tls: TlsOptions | None = None
    volumes: dict[str, str] = {}
    before: str = ""
    image_digest: Annotated[str, described("Pinned when its first instance starts.")] = ""
    check_host: str = ""
    command: Annotated[
        tuple[str, ...], described("The command as its user has written it, without a job's launcher.")
    ] = ()


class ServiceDetail(Service, frozen=True, kw_only=True):
    instances: list[ServiceInstance]
    versions: list[ServiceVersion]
    before_task: Annotated[str | None, described("The task of the `before` command, while it runs.")] = None
    previous: Annotated[list[str], described("The latest tasks that have ended, oldest first.")] = []

    @property
    def current(self) -> ServiceVersion | None:
        """The current version; None for an external service."""
        return next((each for each in self.versions if each.version == self.version), None)


class Services(msgspec.Struct, frozen=True):
    items: list[Service]


class ServiceChange(msgspec.Struct, frozen=True):
    name: str
    revision: int
    version: int
    changed: bool = True


class ServiceChanged(Event, frozen=True, tag="services.changed"):
    """A service or one of its instances changed."""

    name: Annotated[str, described("The service.")]


ANSWERS: Answers = {
    PutService: ServiceChange,
    RestartService: ServiceChange,
    ScaleService: ServiceChange,
    RollBackService: ServiceChange,
    StopService: ServiceChange,
    RemoveService: ServiceChange,
    ChownService: ServiceChange,
    RegisterInstance: ServiceChange,
    DeregisterInstance: ServiceChange,
    ListServices: Services,
    ReadCatalog: Catalog,
    ShowService: ServiceDetail,
    FindInstances: ServiceInstances,
    ListLostInstances: LostInstances,
}

"""Programs that the cluster keeps running: `client.services`.

    client.services.run("web", ["/opt/web"], replicas=3, ports=["http"], check="http:/health")
    client.services.wait("web")
    nearest = client.services.instances("web")[0].endpoint

An instance is a task, so `client.tasks.logs(instance.id)` reads its output.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Unpack

import msgspec

from raftos.client import unconfirmed
from raftos.client.arguments import Duration, normalized, seconds
from raftos.client.blocking import Blocking, blocking
from raftos.client.core import Core
from raftos.client.definitions import apply_definition, staged
from raftos.client.fanout import FanOut
from raftos.client.import_lock import IMPORT_LOCK
from raftos.client.outages import Wait
from raftos.client.services.definition import ServiceOptions, definition_of, parse_check, with_options
from raftos.client.services.identity import TlsIdentity, instance_identity, renewed
from raftos.client.typed_jobs import send_typed
from raftos.client.volumes import warn_of_namesakes
from raftos.common.textinput import warn
from raftos.errors import InvalidInput, NotFound, RaftosError, Unavailable
from raftos.rpc.definitions import HISTORY, Difference, GetHistory, ServiceHistory
from raftos.rpc.machines import STATS, GetStats, InstanceStats
from raftos.rpc.services import SIGN_CLIENT, SignClient
from raftos.state.domains import services
from raftos.state.domains.services import (
    CatalogEntry,
    PutService,
    Route,
    Service,
    ServiceChange,
    ServiceDetail,
    ServiceInstance,
)
from raftos.state.domains.tasks import Spec
from raftos.state.limits import check_count

POLL_S = 0.2
WAIT_S = 1_800.0


@normalized
class AsyncServices:
    """`client.services`: programs that the cluster keeps running."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._identity: TlsIdentity | None = None

    async def run(
        self, /, name: str, argv: Sequence[str] = (), **options: Unpack[ServiceOptions]
    ) -> ServiceChange:
        """Create a service that runs `argv`, or a local `script` with `argv` as its arguments.

        The options are those of `raftos service run`, named as in `ServiceOptions`; `TaskOptions` explains
        the shared ones. It does not wait for the instances. Raises InvalidInput, and Conflict if the service
        exists.
        """
        return await self._put(PutService(name, Spec(()), if_revision=0), argv, options)

    async def update(
        self, /, name: str, argv: Sequence[str] = (), **options: Unpack[ServiceOptions]
    ) -> ServiceChange:
        """Change the given options and keep the others; start the service if it is stopped.

        `env`, `secrets`, `needs` and `where` are merged, and other lists are replaced. A new script or
        command needs the `inputs` again, or `inputs=[]` to remove them. `image` looks up its tag again.
        Raises NotFound, InvalidInput, Denied, and Conflict if another client changed the service meanwhile.
        """
        with IMPORT_LOCK:
            from raftos.client.files import AsyncFiles
            from raftos.client.services.script import carry_over

        service = await self.show(name)
        base = definition_of(service)
        if service.current and service.current.image_digest and options.get("image") == base.spec.image:
            base = msgspec.structs.replace(base, pull=True)
        return await self._put(base, *await carry_over(AsyncFiles(self._core), base.spec, argv, options))

    async def apply(
        self,
        /,
        name: str,
        argv: Sequence[str] = (),
        *,
        dry_run: bool = False,
        if_revision: int | None = None,
        keep_env: Sequence[str] = (),
        **options: Unpack[ServiceOptions],
    ) -> Difference:
        """Create a service or replace its whole definition, and return what differed.

        - `name`: the service's name.
        - `argv`: its command, or the arguments of its `script`.
        - `dry_run`: only compare, and write nothing.
        - `if_revision`: make a change only if the service is at this revision; 0 means that it must not
          exist.
        - `keep_env`: the variables that keep their stored values, unless `env` sets them.
        - `options`: as in `run`.

        Writes nothing if nothing differs. Raises InvalidInput, Denied, Conflict.
        """
        base = PutService(name, Spec(()), keep_env=tuple(keep_env), if_revision=if_revision)
        command = with_options(base, argv, options)
        if missing := set(command.keep_env):
            with suppress(NotFound):
                missing -= set(definition_of(await self.show(name)).keep_env)
        if missing:
            raise InvalidInput(
                f"{name} has no value to keep for {', '.join(sorted(missing))}; set it in `env`"
            )
        return await apply_definition(self._core, command, argv, options, dry_run=dry_run)

    async def _put(self, base: PutService, argv: Sequence[str], options: ServiceOptions) -> ServiceChange:
        """Apply the options to a definition, upload its script, and store it."""
        command = await staged(self._core, with_options(base, argv, options), argv, options)
        change = await send_typed(partial(self._core.command, decode=ServiceChange), command)
        if command.volumes:
            await warn_of_namesakes(self._core, change.revision)
        return change

    async def restart(self, name: str) -> ServiceChange:
        """Replace all instances by a rolling update, with the current secrets. Raises NotFound, Denied."""
        return await self._core.command(services.RestartService(name), ServiceChange)

    async def scale(self, name: str, replicas: int) -> ServiceChange:
        """Set the number of instances. Raises NotFound, Denied, Conflict."""
        return await self._core.command(services.ScaleService(name, replicas), ServiceChange)

    async def rollback(self, name: str, version: int | None = None) -> ServiceChange:
        """Roll out an earlier version, by default the last healthy one. Raises NotFound, Denied."""
        return await self._core.command(services.RollBackService(name, version), ServiceChange)

    async def stop(self, name: str) -> ServiceChange:
        """Drain and stop all instances; `update` or `scale` starts them again. Raises NotFound, Denied."""
        return await self._core.command(services.StopService(name), ServiceChange)

    async def remove(self, name: str) -> ServiceChange:
        """Drain and stop all instances, then delete the service. Raises NotFound, Denied."""
        return await self._core.command(services.RemoveService(name), ServiceChange)

    async def chown(self, name: str, principal: str) -> ServiceChange:
        """Give a service to a user, a team, `token:ID` or `cluster`; for admins.

        Raises NotFound, Denied, and Conflict if the team could not run it.
        """
        return await self._core.command(services.ChownService(name, principal), ServiceChange)

    async def register(
        self,
        name: str,
        address: str,
        port: int,
        *,
        check: str = "tcp",
        zone: str = "",
        region: str = "",
        routes: Sequence[str] | None = None,
        check_host: str | None = None,
    ) -> ServiceChange:
        """Add an instance that runs outside the cluster; for operators.

        - `name`: the service's name.
        - `address`: the instance's IP address.
        - `port`: its port.
        - `check`: its health check: `http:/PATH`, `http`, `tcp` or `none`.
        - `zone`: its zone, by which `instances` orders the nearest first.
        - `region`: its region, likewise.
        - `routes`: if given, they replace the service's routes.
        - `check_host`: the Host header of an HTTP check; by default the route's, or the address.

        Raises InvalidInput, Denied, Conflict.
        """
        parsed = None if routes is None else tuple(map(Route.parse, routes))
        command = services.RegisterInstance(
            name, address, port, check=parse_check(check), zone=zone, region=region, routes=parsed
        )
        if check_host is not None:
            command = msgspec.structs.replace(command, check_host=check_host)
        return await self._core.command(command, ServiceChange)

    async def deregister(self, name: str, address: str, port: int) -> ServiceChange:
        """Remove an external instance; for operators. Raises NotFound, Denied."""
        return await self._core.command(services.DeregisterInstance(name, address, port), ServiceChange)

    async def list(self, *, stale: bool = False) -> Sequence[Service]:
        """List services by name."""
        return (await self._core.query(services.ListServices(), services.Services, stale=stale)).items

    async def show(self, name: str, *, stale: bool = False) -> ServiceDetail:
        """Show a service with its versions and all its instances. Raises NotFound."""
        return await self._core.query(services.ShowService(name), ServiceDetail, stale=stale)

    async def export(self, name: str) -> str:
        """Return a service as TOML for `raftos apply`, without variables' values.

        Raises NotFound, InvalidInput.
        """
        from raftos.client.services.export import to_toml

        return to_toml(await self.show(name))

    async def history(self, name: str) -> ServiceHistory:
        """Return what each stored version changed, newest first. Raises NotFound."""
        with IMPORT_LOCK:
            from raftos.client.files import AsyncFiles
            from raftos.client.jobs.differences import explained

        history = await self._core.ask(HISTORY, GetHistory(name))
        files = AsyncFiles(self._core)
        changes = await asyncio.gather(*(explained(files, each.changes, {}) for each in history.items))
        items = [
            msgspec.structs.replace(each, changes=own)
            for each, own in zip(history.items, changes, strict=True)
        ]
        return msgspec.structs.replace(history, items=items)

    async def stats(self, name: str) -> Sequence[InstanceStats]:
        """Return the CPU and memory use of each running instance whose node responds. Raises NotFound."""
        return (await self._core.ask(STATS, GetStats(name))).items

    async def instances(
        self, name: str, *, near: str | None = None, zone: str = "", region: str = "", stale: bool = True
    ) -> Sequence[ServiceInstance]:
        """Return the healthy instances, nearest first. Works without a quorum. Raises NotFound.

        `near` is a node; inside a task it defaults to the task's own.
        """
        near = os.environ.get("RAFTOS_TASK_NODE", "") if near is None else near
        query = services.FindInstances(name, near, zone, region)
        return (await self._core.query(query, services.ServiceInstances, stale=stale)).items

    async def catalog(self, *, routed: bool = False, stale: bool = True) -> Sequence[CatalogEntry]:
        """List all services, or those with a route, with their healthy instances. Works without a quorum."""
        return (await self._core.query(services.ReadCatalog(routed), services.Catalog, stale=stale)).items

    async def tls_identity(self) -> TlsIdentity:
        """Return a key and certificate for calling services that use mutual TLS; call it again to renew them.

        Inside an instance with TLS they are the instance's. Otherwise they name the caller, who needs the
        role `user` and the policy `unrestricted`. Raises Denied.
        """
        self._identity = instance_identity() or await renewed(
            self._identity, lambda key: self._core.ask(SIGN_CLIENT, SignClient(key))
        )
        return self._identity

    async def call(
        self,
        *targets: str,
        json: Any = msgspec.UNSET,
        all_instances: bool = False,
        fan_out: FanOut | None = None,
        timeout_s: Duration = 30.0,
    ) -> Any:
        """Request each `NAME[/PATH]` concurrently from its nearest instance, and combine the responses.

        It sends a GET, or a POST of `json`. By default all must succeed, and the result is a list in the
        order of the targets. Raises InvalidInput, NotFound, Denied, and RaftosError if too few succeed.
        """
        from raftos.client.services.calls import MAX_REQUESTS, Caller, ServiceRequest, parse_target

        check_count("targets", len(targets), 1, MAX_REQUESTS)
        calls = []
        for target, (name, path) in [(each, parse_target(each)) for each in targets]:
            found = [each for each in await self.instances(name) if each.port]
            if all_instances and found:
                calls += [ServiceRequest(f"{target}@{each.id}", name, path, [each]) for each in found]
            else:
                calls.append(ServiceRequest(target, name, path, found))
        check_count("requests", len(calls), 1, MAX_REQUESTS)
        needs_tls = any(each.tls for call in calls for each in call.instances)
        context = (await self.tls_identity()).client_context() if needs_tls else None
        body = None if json is msgspec.UNSET else msgspec.json.encode(json)
        return await Caller(body, context, seconds("timeout_s", timeout_s)).gather(calls, fan_out or FanOut())

    async def wait(
        self, name: str, *, version: int | None = None, timeout_s: Duration = WAIT_S
    ) -> ServiceDetail | None:
        """Wait until exactly the desired instances run and are healthy. Returns None once it is removed.

        Pass the `version` that a change returned, so that a rollback is noticed however early it happens.
        An instance on a node that is down may still run: that logs a warning, and `machines.unconfirmed`
        lists it. Raises RaftosError with the reason if the rollout fails, and Unavailable at the timeout.
        """
        timeout_s = seconds("timeout_s", timeout_s)
        deadline = time.monotonic() + timeout_s
        wait = Wait(deadline=deadline)
        while True:
            try:
                with wait.active():
                    service = await self.show(name)
            except NotFound:
                if version is None:
                    raise
                await self._warn_of_lost_instances(name)
                return None
            except Unavailable as error:
                progress = error.message
            else:
                version = service.version if version is None else version
                if _has_settled(service, version):
                    await self._warn_of_lost_instances(name)
                    return service
                progress = f"{service.updated} of {service.desired} instances are healthy"
                progress += service.waits_for and f", and it waits for {service.waits_for}"
            if time.monotonic() >= deadline:
                raise Unavailable(f"the service {name} did not settle within {timeout_s:g} s: {progress}")
            await asyncio.sleep(POLL_S)

    async def _warn_of_lost_instances(self, name: str) -> None:
        with suppress(RaftosError):  # The wait itself has succeeded.
            instances = await unconfirmed.find(self._core, "instance")
            for warning in unconfirmed.warnings_of(each for each in instances if each.name == name):
                warn(warning)


def _has_settled(service: ServiceDetail, version: int) -> bool:
    """Whether the service has settled at `version`. Raises RaftosError if it cannot without intervention."""
    rollout = service.rollout
    subject = f"version {version} of {service.name}"
    if service.state in {"stopping", "stopped", "removing"}:
        return service.state == "stopped" and not service.total
    if rollout.version == version and rollout.reason:
        outcome = f"was rolled back to version {service.version}" if service.version != version else "failed"
        raise RaftosError(f"{subject} {outcome}: {rollout.reason}")
    if service.version != version:
        raise RaftosError(f"{subject} was replaced by version {service.version}")
    if service.state == "suspended":
        raise RaftosError(f"the owner of {service.name} was revoked or has no budget left")
    return service.state == "healthy" and service.total == service.desired


class BlockingServices(Blocking):
    """`client.services`: programs that the cluster keeps running."""

    run = blocking(AsyncServices.run)
    update = blocking(AsyncServices.update)
    apply = blocking(AsyncServices.apply)
    restart = blocking(AsyncServices.restart)
    scale = blocking(AsyncServices.scale)
    rollback = blocking(AsyncServices.rollback)
    stop = blocking(AsyncServices.stop)
    remove = blocking(AsyncServices.remove)
    chown = blocking(AsyncServices.chown)
    register = blocking(AsyncServices.register)
    deregister = blocking(AsyncServices.deregister)
    list = blocking(AsyncServices.list)
    show = blocking(AsyncServices.show)
    export = blocking(AsyncServices.export)
    history = blocking(AsyncServices.history)
    stats = blocking(AsyncServices.stats)
    instances = blocking(AsyncServices.instances)
    catalog = blocking(AsyncServices.catalog)
    tls_identity = blocking(AsyncServices.tls_identity)
    call = blocking(AsyncServices.call)
    wait = blocking(AsyncServices.wait)

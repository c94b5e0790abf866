"""Turns the keyword arguments of `services.run` and `services.update` into a command."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from raftos.client.arguments import Duration
from raftos.client.options.spec import ScriptOptions, TaskOptions, build_spec, given_options
from raftos.client.options.table import JOB_OPTIONS
from raftos.errors import InvalidInput
from raftos.launcher import layout
from raftos.state.domains.services import (
    Autoscale,
    HealthCheck,
    PutService,
    Route,
    ServiceDetail,
    ServiceSettings,
    TlsOptions,
)
from raftos.state.domains.tasks import Spec, job_of


class ServiceOptions(TaskOptions, ScriptOptions, total=False):
    """The options of a service; `raftos service run --help` gives their meanings and defaults."""

    script: str | Path
    volumes: Sequence[str]
    before: str
    replicas: int
    every_node: bool
    singleton: bool
    min_replicas: int
    max_replicas: int
    target_cpu_percent: int
    scale_down_after_s: Duration
    ports: Sequence[str]
    check: str
    check_interval_s: Duration
    check_timeout_s: Duration
    check_host: str
    tls: bool
    reload_signal: str
    spread: str
    routes: Sequence[str]
    rate_limit: int
    max_unavailable: int
    replace_after_s: Duration
    drain_s: Duration
    min_healthy_s: Duration
    healthy_deadline_s: Duration
    unset_env: Sequence[str]
    unset_labels: Sequence[str]


_AUTOSCALE = {
    "min_replicas": "min",
    "max_replicas": "max",
    "target_cpu_percent": "cpu_percent",
    "scale_down_after_ms": "down_after_ms",
}


def parse_check(text: str) -> HealthCheck:
    """Read `http:/PATH`, `http`, `tcp`, `none`, in any case, or a shell command. Raises InvalidInput."""
    kind, colon, path = text.strip().partition(":")
    kind = kind.lower()
    if colon and (kind in {"https", "tcp"} or (kind == "http" and path.startswith("//"))):
        raise InvalidInput(f"a check uses the instance's first port; write {text!r} as http:/PATH or tcp")
    if colon and kind == "http":
        return HealthCheck("http", path)
    if not colon and kind in {"http", "tcp", "none"}:
        return msgspec.convert({"kind": kind}, HealthCheck)
    return HealthCheck("command", command=text)


def definition_of(service: ServiceDetail) -> PutService:
    """Return the command that leaves a service as it is. Raises InvalidInput for an external one."""
    if (version := service.current) is None:
        raise InvalidInput(f"{service.name} is external; change it with `raftos service register`")
    return PutService(
        name=service.name,
        spec=version.spec,
        check=version.check,
        fixed_ports=version.fixed_ports,
        settings=service.settings,
        keep_env=tuple(version.env),
        if_revision=service.revision,
        tls=version.tls,
        volumes=version.volumes or msgspec.UNSET,
        before=version.before or msgspec.UNSET,
    )


def with_options(base: PutService, argv: Sequence[str], options: ServiceOptions) -> PutService:
    """Return `base`, changed by the options. Mappings are merged, lists replaced. Raises InvalidInput."""
    given = given_options(ServiceOptions, argv, options)
    given |= {f"{name[:-2]}_ms": round(value * 1000) for name, value in given.items() if name.endswith("_s")}
    spec = base.spec
    fixed_ports = base.fixed_ports
    if "ports" in given:
        names, fixed_ports = _parse_ports(given["ports"])
        spec = replace(spec, ports=names)
    if argv or "script" in given or "module" in given:
        spec = replace(_without_launcher(spec), argv=tuple(argv))
    if "secret_files" in given:
        spec = replace(spec, secret_files={})
    given["cwd"] = given.get("cwd") or None
    added = build_spec("service", Spec(()), given)
    replaced = {*given.get("unset_env", ()), *added.env, *added.secrets}
    replaced |= {option.variable for option in JOB_OPTIONS if option.variable and option.argument in given}
    secrets = {name: secret for name, secret in spec.secrets.items() if name not in replaced}
    where = {name: value for name, value in spec.where.items() if name not in given.get("unset_labels", ())}
    spec = build_spec("service", replace(spec, env={}, secrets=secrets, where=where), given)
    settings = _settings(base.settings, given)
    if settings.mode != "singleton":
        spec = replace(spec, on_disconnect=added.on_disconnect)  # A former singleton drops the option.
    if spec.lost_after_ms and settings.mode != "singleton":
        raise InvalidInput("--lost-after needs --singleton; for other services, use --replace-after")
    return replace(
        base,
        spec=spec,
        check=_check(base.check, spec, given),
        fixed_ports=fixed_ports,
        tls=_tls(base.tls, given),
        settings=settings,
        volumes=_parse_volumes(given["volumes"]) if "volumes" in given else base.volumes,
        team=given.get("team", base.team),
        before=given.get("before", base.before),
        check_host=given.get("check_host", base.check_host),
        keep_env=tuple(name for name in base.keep_env if name not in replaced),
    )


def _among(given: Mapping[str, Any], *names: str) -> dict[str, Any]:
    """Return the given options that have one of these names."""
    return {name: given[name] for name in names if name in given}


def _without_launcher(spec: Spec) -> Spec:
    """Return the spec without what staging a script added to it."""
    if job_of(spec) is None:
        return spec
    added = {layout.LAUNCHER_LABEL, *layout.IMPLIED_LABELS, layout.UV_LABEL}
    return replace(
        spec,
        job=None,
        cwd=None if spec.cwd == layout.CONTAINER_INPUTS else spec.cwd,
        where={name: value for name, value in spec.where.items() if name not in added},
    )


def _parse_volumes(texts: Sequence[str]) -> dict[str, str]:
    """Parse each `NAME` or `NAME:PATH` into paths by name. Raises InvalidInput."""
    if isinstance(texts, str | dict):
        raise TypeError("`volumes` must be a list of NAME or NAME:PATH")
    parts = [text.partition(":") for text in texts if text]
    volumes = {name: path.rstrip("/") or path for name, _, path in parts}
    if len(volumes) < len(parts):
        raise InvalidInput("a volume is given twice")
    return volumes


def _parse_ports(texts: Sequence[str]) -> tuple[tuple[str, ...], dict[str, int]]:
    """Parse each `NAME` or `NAME=NUMBER`; return the names and the fixed numbers. Raises InvalidInput."""
    parts = [text.partition("=") for text in texts]
    for name, equals, number in parts:
        if name.isdigit() or (equals and not (number.isascii() and number.isdigit() and len(number) <= 5)):
            raise InvalidInput(
                f"write the port {name + equals + number!r} as NAME or NAME=NUMBER, like http=8080"
            )
    return tuple(name for name, _, _ in parts), {name: int(number) for name, _, number in parts if number}


def _check(current: HealthCheck | None, spec: Spec, given: Mapping[str, Any]) -> HealthCheck | None:
    """Return the health check, changed by the given options."""
    if not _among(given, "check", "check_interval_ms", "check_timeout_ms"):
        return current
    current = current or HealthCheck("tcp" if spec.ports else "none")
    return replace(
        parse_check(given["check"]) if "check" in given else current,
        interval_ms=given.get("check_interval_ms", current.interval_ms),
        timeout_ms=given.get("check_timeout_ms", current.timeout_ms),
    )


def _tls(current: TlsOptions | None, given: Mapping[str, Any]) -> TlsOptions | None:
    """Return the TLS options, changed by the given options; None without TLS. Raises InvalidInput."""
    if not given.get("tls", current is not None):
        if given.get("reload_signal"):
            raise InvalidInput("--reload-signal needs --tls")
        return None
    name = given.get("reload_signal", current.reload_signal if current else "")
    try:
        return msgspec.convert({"reload_signal": str(name).upper().removeprefix("SIG")}, TlsOptions)
    except msgspec.ValidationError:
        raise InvalidInput(f"the reload signal is {name!r}; use HUP, USR1 or USR2") from None


def _settings(current: ServiceSettings, given: Mapping[str, Any]) -> ServiceSettings:
    """Return the service's settings, changed by the given options. Raises InvalidInput."""
    changes = _among(given, *ServiceSettings.__struct_fields__)
    modes = [mode for mode in ("every_node", "singleton") if given.get(mode)]
    if len(modes) + ("replicas" in given) > 1:
        raise InvalidInput("give only one of --replicas, --every-node and --singleton")
    if modes:
        changes.update(mode=modes[0], replicas=1)
    if "routes" in given:
        changes["routes"] = tuple(map(Route.parse, given["routes"]))
    if scale := {field: given[name] for name, field in _AUTOSCALE.items() if name in given}:
        if current.autoscale is None and "max" not in scale:
            raise InvalidInput("autoscaling needs --max")
        changes["autoscale"] = replace(current.autoscale or Autoscale(1, 1), **scale)
    elif "replicas" in given:
        changes["autoscale"] = None
    return replace(current, **changes)

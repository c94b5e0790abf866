"""Writes a service as a table for `raftos apply`: the inverse of `definition.py`. Defaults are left out."""

from __future__ import annotations

from typing import Any

import msgspec
import tomli_w

from raftos.client.options.table import options_of
from raftos.errors import InvalidInput
from raftos.state.domains.services import HealthCheck, ServiceDetail, ServiceSettings, ServiceVersion
from raftos.state.domains.tasks import CORE, Spec, job_of

_UNITS = {
    "ms": {"h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1},
    "bytes": {"GiB": 1 << 30, "MiB": 1 << 20, "MB": 10**6, "B": 1},
}


def to_toml(service: ServiceDetail) -> str:
    """Return a service's definition as TOML. Raises InvalidInput for an external service."""
    if (version := service.current) is None:
        raise InvalidInput(f"{service.name} is external, and `raftos apply` cannot define such a service")
    blank = ServiceVersion(version=0, created_ms=0, spec=Spec(()), env=[], check=None, fixed_ports={})
    defaults = _version(blank) | _settings(ServiceSettings())
    table: dict[str, Any] = {"team": service.owner} if service.principal.startswith("team:") else {}
    for field, value in (_version(version) | _settings(service.settings)).items():
        if value != defaults.get(field):
            key, _, suffix = field.replace("_", "-").rpartition("-")
            if suffix in _UNITS:
                unit, size = next(each for each in _UNITS[suffix].items() if value % each[1] == 0)
                table[key] = f"{value // size}{unit}" if value else "0"
            else:
                table[field.replace("_", "-")] = value
    text = tomli_w.dumps({"service": {service.name: table}})
    if job_of(version.spec):
        text = f"# The command refers to files that were uploaded to this cluster.\n{text}"
    if service.state in {"stopping", "stopped"} and service.settings.replicas:
        text = f"# The service is stopped, and applying this starts it.\n{text}"
    return "".join(each if each.isprintable() or each == "\n" else f"\\U{ord(each):08x}" for each in text)


def _version(version: ServiceVersion) -> dict[str, Any]:
    """Return a version's command, resources, ports and checks as the fields to export."""
    spec = version.spec
    check = version.check or HealthCheck("none")
    needs = dict(version.spec.needs)
    fields = [
        each.field for each in options_of("service") if each.shape == "one" and "." not in each.argument
    ]
    checks = {"http": f"http:{check.path}", "command": check.command}
    return {
        "command": spec.argv,
        **{field: getattr(spec, field) for field in fields if field},
        "access": spec.access or ("none" if spec.launcher_token else None),
        "cpu": needs.pop("cpu") / CORE if needs.get("cpu") else None,
        "memory_bytes": needs.pop("memory", None),
        "resources": needs,
        "labels": spec.where,
        "keep_env": version.env,
        "secrets": [f"{name}={variable}" for variable, name in spec.secrets.items()],
        "secret_files": [f"{name}={path}" for path, name in spec.secret_files.items()],
        "ports": [f"{name}={version.fixed_ports.get(name, '')}".removesuffix("=") for name in spec.ports],
        "check": version.check and checks.get(check.kind, check.kind),
        "check_host": version.check_host,
        "check_interval_ms": check.interval_ms,
        "check_timeout_ms": check.timeout_ms,
        "tls": version.tls is not None,
        "reload_signal": version.tls.reload_signal if version.tls else "",
        "volumes": [f"{name}:{path}" if path else name for name, path in version.volumes.items()],
        "before": version.before,
    }


def _settings(settings: ServiceSettings) -> dict[str, Any]:
    """Return a service's scaling, routing and rollout settings as the fields to export."""
    fields = msgspec.structs.asdict(settings) | {"routes": list(map(str, settings.routes))}
    if (mode := fields.pop("mode")) != "replicas":
        fields[mode] = True
    if scale := fields.pop("autoscale"):
        del fields["replicas"]
        fields |= {"min": scale.min, "max": scale.max, "target": f"cpu={scale.cpu_percent}"}
        fields["scale_down_after_ms"] = scale.down_after_ms
    return fields

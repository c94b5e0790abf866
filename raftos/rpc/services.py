"""Requests on services that are not queries: views in other programs' formats, and certificates."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from raftos.errors import NotEnabled, NotFound
from raftos.rpc.base import Verb
from raftos.state.command import described

PublicKey = Annotated[str, described("A P-256 public key, as PEM.")]


class PrometheusView(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The healthy instances as targets for Prometheus' `http_sd_configs`. Works without a quorum."""

    name: Annotated[str, described("Only this service.")] = ""
    port: Annotated[str, described("Only instances with this port; by default the first of each.")] = ""


class TargetGroup(msgspec.Struct, frozen=True):
    """One instance."""

    targets: list[str]
    labels: dict[str, str]


class TraefikView(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The routes and their healthy instances for Traefik's HTTP provider. Works without a quorum."""


class TraefikConfiguration(msgspec.Struct, frozen=True, omit_defaults=True):
    """Traefik's dynamic configuration."""

    http: dict[str, Any] = {}


class SignInstance(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Issue the certificate of an instance to the node that runs it."""

    instance: Annotated[int, msgspec.Meta(ge=0, lt=2**43), described("The instance's id.")]
    public_key: PublicKey


class SignClient(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Issue a client certificate in the caller's name, for calling services that use mutual TLS."""

    public_key: PublicKey


class WorkloadCertificate(msgspec.Struct, frozen=True):
    """A certificate that lasts 24 hours and the roots to trust, as PEM."""

    certificate: str
    roots: str


PROMETHEUS = Verb(
    name="services.prometheus",
    request=PrometheusView,
    answer=list[TargetGroup],
    method="GET",
    raises=(NotEnabled,),
)
TRAEFIK = Verb(
    name="services.traefik",
    request=TraefikView,
    answer=TraefikConfiguration,
    method="GET",
    raises=(NotEnabled,),
)
SIGN_INSTANCE = Verb(
    name="services.sign_instance", request=SignInstance, answer=WorkloadCertificate, raises=(NotFound,)
)
SIGN_CLIENT = Verb(name="services.sign_client", request=SignClient, answer=WorkloadCertificate)

VERBS = (PROMETHEUS, TRAEFIK, SIGN_INSTANCE, SIGN_CLIENT)

"""Chooses what a member presents and trusts on its TLS ports. See docs/decisions/operations.md."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial

from raftos.config import Config
from raftos.errors import StartupError
from raftos.member.health.alarms import CERTIFICATE
from raftos.node.hostnames import certificate_names
from raftos.rpc.cluster import Alarm
from raftos.security import tls
from raftos.security.certificates import Authority, Certificates, Signing, load_chain
from raftos.security.keys import secret_id
from raftos.security.owner_certificate import OwnerCertificate
from raftos.state.domains.authority import RotationRecord


def signing_of(secrets: Sequence[bytes], record: RotationRecord) -> Signing:
    """Choose the CA that signs a member's certificate, and the one link that the member sends with it.

    The new CA never signs the old one: with that certificate, the old secret would deceive clients forever.
    """
    by_id = {secret_id(secret): secret for secret in secrets}
    signer_id = secret_id(secrets[0])
    if record.is_incoming_used and record.incoming in by_id:
        signer_id = record.incoming
    signer = by_id[signer_id]
    if record.current in by_id and record.current != signer_id:
        return Signing(signer, Authority(by_id[record.current]).link_to(Authority(signer)))
    links = [link for link in record.published_links if link.new_id == signer_id]
    return Signing(signer, links[-1].certificate if links else "")


class MemberTls:
    """A member's TLS contexts. Until `follow` is called, it sends no link. Raises StartupError."""

    def __init__(self, config: Config, secrets: Sequence[bytes]) -> None:
        self._config = config
        self._names = list(certificate_names(config))
        self._owner = _owner_certificate(config, self._names)
        self._on_request: dict[bytes, Certificates] = {}
        self._owner_pem = self._owner.pem if self._owner else ""
        self._use(secrets, Signing(secrets[0], ""))
        self._serve_on_request(secrets[1:])

    def follow(self, secrets: Sequence[bytes], record: RotationRecord | None) -> None:
        """Adapt new connections to the record. Without one, the second CA signs the first."""
        signing = None if record is None else signing_of(secrets, record)
        if (secrets, signing) != self._inputs:
            self._use(secrets, signing)
        linked = [secret for secret in secrets if record is None or secret_id(secret) == record.current]
        signer = signing.secret if signing else secrets[0]
        self._serve_on_request([secret for secret in secrets if secret not in (signer, *linked)])

    def _serve_on_request(self, secrets: Sequence[bytes]) -> None:
        """Prepare certificates from the CAs that the usual chain does not reach, as the new one in round 1.

        A host that derives its token from such a secret trusts no other CA, which might be retired.
        """
        known = self._on_request
        self._on_request = {
            secret: known.get(secret) or Certificates([secret], self._names) for secret in secrets
        }

    def _use(self, secrets: Sequence[bytes], signing: Signing | None) -> None:
        """Issue this member's certificates from these secrets, and rebuild the TLS contexts."""
        self._inputs = (secrets, signing)
        self.certificates = Certificates(secrets, self._names, signing=signing)
        self._owner_contexts: dict[Callable[[], ssl.SSLContext], ssl.SSLContext] = {}
        self._api = self._context_for_any_name(tls.serving)
        self._etcd: ssl.SSLContext | None = None

    def api_context(self, client_hello: bytes) -> ssl.SSLContext:
        """Return the context for a new connection to the API's port."""
        for certificates in self._on_request.values():
            if tls.asks_for_authority(client_hello, certificates.authorities_pem):
                return certificates.api
        return self.certificates.api if tls.asks_for_cluster_certificate(client_hello) else self._api

    def etcd_context(self, _client_hello: bytes) -> ssl.SSLContext:
        """Return the context for a new connection to the etcd port."""
        if self._etcd is None:
            is_wanted = self._config.etcd_client_certificates
            client_roots = self.certificates.client_authorities_pem() if is_wanted else ""
            self._etcd = self._context_for_any_name(partial(tls.serving_etcd, client_roots))
        return self._etcd

    def _context_for_any_name(self, create: Callable[[], ssl.SSLContext]) -> ssl.SSLContext:
        """Return a context with the member's certificate, which changes to the owner's for its names."""
        context = create()
        self.certificates.add_context(context)
        if self._owner is not None:
            context.sni_callback = lambda connection, name, _: self._on_name(create, connection, name)
        return context

    def _on_name(
        self, create: Callable[[], ssl.SSLContext], connection: ssl.SSLObject, name: str | None
    ) -> None:
        """Switch a connection to the owner's certificate if the client requests one of its names (SNI)."""
        if not (name and self._owner and self._owner_pem and self._owner.is_for(name)):
            return
        if create not in self._owner_contexts:
            context = create()
            load_chain(context, self._owner_pem)
            self._owner_contexts[create] = context
        connection.context = self._owner_contexts[create]

    async def renew(self) -> None:
        """Renew the member's certificate when that is due, and reload the owner's."""
        self.certificates.renew_if_due()
        if self._owner is None:
            return
        await asyncio.to_thread(self._owner.reload, datetime.now(UTC))
        if self._owner.pem != self._owner_pem:
            self._owner_pem = self._owner.pem
            self._owner_contexts.clear()

    def warnings(self) -> list[Alarm]:
        texts = self._owner.warnings(datetime.now(UTC)) if self._owner else []
        return [Alarm(CERTIFICATE, text, self._config.name) for text in texts]


def _owner_certificate(config: Config, own_names: Sequence[str]) -> OwnerCertificate | None:
    """Load the certificate that the cluster's owner has configured, or None. Raises StartupError."""
    if not config.certificate_file or not config.certificate_key_file:
        return None
    owner = OwnerCertificate(config.certificate_file, config.certificate_key_file, config.certificate_names)
    for name in ("localhost", *own_names):
        if owner.overlaps(name):
            raise StartupError(
                f"certificate_names has {name}, where clients expect the cluster's own certificate; give the "
                "cluster another DNS name for yours"
            )
    owner.reload(datetime.now(UTC))
    return owner

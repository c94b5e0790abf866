"""Collects every credential that can be derived from a token, and tries each on all ports of a `Site`."""

import http.client
import json
import socket
import ssl
from contextlib import closing
from functools import partial

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from raftos import Client
from raftos.consensus.links.handshake import Dialling, PeerIdentity
from raftos.security import keys, tls
from raftos.security.certificates import Certificates, load_chain, new_key, public_key_of

TIMEOUT_S = 60


class OldCredentials:
    """Add credentials while they are valid, and call `assert_refused` after the event.

    Each must work when it is added, so that a broken probe cannot pass for a refusal.
    """

    def __init__(self, site):
        self._site = site
        self._probes = {}

    def add_token(self, name, token):
        """A token, with its JWT, S3 keys, dashboard session, login code and etcd certificate."""
        self.add_bearer(name, token)
        with Client(self._site.dev.endpoints, token=token, timeout_s=TIMEOUT_S) as client:
            self.add_bearer(f"JWT of {name}", client.access.jwt(ttl_s=3600).jwt)
            pair = client.access.s3_keys()
            self.add_s3_keys(name, pair.access_key, pair.secret_key)
            self._add_session(name, client.access.code())
            self._probes[f"login code of {name}"] = partial(_enters, client.access.code())
            if keys.read(token).id != keys.ADMINISTRATOR:
                key = new_key()
                self.add_certificate(name, key, client.access.certificate(public_key_of(key)))

    def add_bearer(self, name, token):
        """Only this token, such as a task's credential or an invitation."""
        self._add(f"{name} on HTTP", partial(_http_accepts, token))
        self._add(f"{name} on etcd", partial(_etcd_accepts, token=token))

    def add_s3_keys(self, name, access_key, secret_key):
        self._add(f"S3 keys of {name}", partial(_s3_accepts, Credentials(access_key, secret_key)))

    def add_certificate(self, name, key, certificate):
        probe = partial(_etcd_accepts, private_key=key.encode(), certificate_chain=certificate.encode())
        self._add(f"certificate of {name} on etcd", probe)
        context = tls.unverified()
        load_chain(context, key + certificate)
        self._probes[f"certificate of {name} on the peer port"] = partial(_peer_accepts, self._site, context)

    def add_password(self, user, password):
        """A password, and the token that the etcd API gives for it."""
        self._add(f"password of {user} on HTTP", partial(_logs_in, user, password))
        token = self._add(f"password of {user} on etcd", partial(_etcd_token, user, password))
        self.add_bearer(f"etcd token of {user}", token)

    def add_member_certificate(self, secret):
        """The certificate that a member derives from a cluster secret, given as bytes."""
        context = Certificates([secret]).links.dialling
        context.verify_mode = ssl.CERT_NONE
        self._add("member's certificate on the peer port", partial(_peer_accepts, self._site, context))

    def assert_refused(self):
        accepted = []
        token = self._site.admin("token show")
        for member in self._site.dev.active:
            with Client([member.endpoint], token=token, timeout_s=TIMEOUT_S) as client:
                client.access.users()  # After this read, the member has applied every change.
            accepted += [f"{name} at {member.name}" for name, probe in self._probes.items() if probe(member)]
        assert not accepted, accepted

    def _add(self, name, probe):
        assert name not in self._probes
        result = probe(next(each for each in self._site.dev.active if each.etcd_port))
        assert result, f"{name} does not work before the event"
        self._probes[name] = probe
        return result

    def _add_session(self, name, code):
        response, body = _send(self._site.dev.active[0].api_port, "/v1/login/enter", code=code, cookie=True)
        cookie = response.getheader("Set-Cookie").partition(";")[0].partition("=")[2]
        half = json.loads(body)["token"]
        self._add(f"dashboard session of {name}", partial(_http_accepts, half, cookie=cookie))
        self.add_bearer(f"dashboard token of {name}", keys.whole(half, cookie))


def _send(port, path, headers=None, **fields):
    """The client verifies nothing, so that every refusal is the member's."""
    connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=TIMEOUT_S, context=tls.unverified())
    with closing(connection):
        if fields:
            connection.request("POST", path, json.dumps(fields), {"Content-Type": "application/json"})
        else:
            connection.request("GET", path, headers=headers or {})
        response = connection.getresponse()
        body = response.read()
    assert response.status < 500, (path, body)
    return response, body


def _http_accepts(token, member, cookie=""):
    """A credential that only lacks a permission is still accepted."""
    headers = {"Authorization": f"Bearer {token}", "Cookie": f"raftos-{member.api_port}={cookie}"}
    return _send(member.api_port, "/v1/whoami", headers)[0].status not in {401, 429}


def _enters(code, member):
    return _send(member.api_port, "/v1/login/enter", code=code)[0].status not in {401, 429}


def _logs_in(user, password, member):
    return _send(member.api_port, "/v1/login", user=user, password=password)[0].status not in {401, 429}


def _etcd_token(user, password, member):
    if not member.etcd_port:
        return None
    _, body = _send(member.etcd_port, "/v3/auth/authenticate", name=user, password=password)
    return json.loads(body).get("token")


def _s3_accepts(pair, member):
    request = AWSRequest("GET", f"{member.endpoint}/")
    S3SigV4Auth(pair, "s3", "us-east-1").add_auth(request)
    return _send(member.api_port, "/", dict(request.headers))[0].status != 403


def _etcd_accepts(member, token="", **certificate):
    import grpc  # The newest Python versions lack it, and must still collect the tests.

    if not member.etcd_port:
        return False
    credentials = grpc.ssl_channel_credentials(_send(member.api_port, "/authority.pem")[1], **certificate)
    options = [("grpc.enable_http_proxy", 0)]
    with grpc.secure_channel(f"127.0.0.1:{member.etcd_port}", credentials, options) as channel:
        try:
            channel.unary_unary("/etcdserverpb.Auth/AuthStatus")(b"", TIMEOUT_S, [("token", token)])
        except grpc.RpcError as error:
            has_failed_handshake = certificate and error.code() == grpc.StatusCode.UNAVAILABLE
            return not (has_failed_handshake or error.code() == grpc.StatusCode.UNAUTHENTICATED)
    return True


def _peer_accepts(site, context, member):
    """A member that accepts the certificate responds to the first message of a link's handshake."""
    identity = PeerIdentity("probe", site.dev.home(member).config().cluster_id, (b"",))
    hello = Dialling(identity, member.id, 1, lambda _: 0).hello
    with socket.create_connection(("127.0.0.1", member.peer_port), TIMEOUT_S) as plain:
        try:
            with context.wrap_socket(plain) as secured:
                secured.sendall(len(hello).to_bytes(4, "big") + hello)
                return bool(secured.recv(1))
        except (ssl.SSLError, ConnectionError):
            return False

"""A CA that is not the cluster's, as a company's or cert-manager's."""

from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from raftos.security.certificates import Authority

NAME = "raftos.example.test"


class CompanyCa:
    """Writes its root, and the pair that it issues, into a directory."""

    def __init__(self, folder):
        self._authority = Authority(b"a company's own".ljust(32))
        self.root_file = folder / "company.pem"
        self.certificate_file = folder / "tls.crt"
        self.key_file = folder / "tls.key"
        self.root_file.write_text(self._authority.pem)
        self.settings = {
            "certificate_file": str(self.certificate_file),
            "certificate_key_file": str(self.key_file),
            "certificate_names": (NAME,),
        }
        self.issue()

    def issue(self, name=NAME, days_left=89):
        """Replace the pair with one that lasts 90 days in all. Returns the certificate as DER."""
        key = ec.generate_private_key(ec.SECP256R1())
        expiry = datetime.now(UTC) + timedelta(days=days_left)
        certificate = (
            self._authority._unsigned(name, key.public_key(), (expiry - timedelta(days=90), expiry))
            .serial_number(x509.random_serial_number())
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
            .sign(self._authority._key, hashes.SHA256())
        )
        self.certificate_file.write_bytes(certificate.public_bytes(Encoding.PEM))
        self.key_file.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        return certificate.public_bytes(Encoding.DER)

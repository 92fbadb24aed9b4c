"""What a shared secret proves, and the TLS contexts that are derived from it."""

from __future__ import annotations

import datetime
import hmac
import os
import ssl
import tempfile
from typing import final

from dectool._utils._optional import require


@final
class Credentials:
    """The secret of a run.

    Args:
        secret: 32 bytes that all its processes share.
        encrypts: Whether TCP connections use TLS 1.3; both ends must agree.
    """

    def __init__(self, secret: bytes, *, encrypts: bool) -> None:
        self._secret = secret
        self.encrypts = encrypts
        if encrypts:  # in the caller's thread, which can report a missing library
            self.client, self.server = self._create_contexts()

    def sign(self, *parts: bytes) -> bytes:
        """Return the HMAC-SHA256 of some parts, of which only the last may vary in length."""
        return hmac.digest(self._secret, b"".join(parts), "sha256")

    def _create_contexts(self) -> tuple[ssl.SSLContext, ssl.SSLContext]:
        """Return contexts for mutual TLS that trust only the certificate of this secret.

        Every holder of the secret derives the same Ed25519 key, and presents the same self-signed
        certificate.
        """
        require("cryptography", extra="elastic", purpose="encrypted links between hosts")
        from cryptography import x509
        from cryptography.hazmat.primitives import serialization
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        key = Ed25519PrivateKey.from_private_bytes(self.sign(b"TLS key"))
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "dectool")])
        # Valid whatever the clocks of the hosts say.
        first, last = (datetime.datetime(year, 1, 1, tzinfo=datetime.UTC) for year in (1970, 9999))
        # The arguments are issuer, subject, key, serial number, and the period of validity.
        certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, first, last)
        public = certificate.sign(key, None).public_bytes(serialization.Encoding.PEM)
        # The ssl module reads keys only from files, so the file gets a password for one use.
        password = os.urandom(32).hex().encode()
        private = key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(password),
        )
        client, server = map(ssl.SSLContext, (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER))
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(private + public)
            for context in (client, server):
                context.minimum_version = ssl.TLSVersion.TLSv1_3
                # The shared key identifies a peer; the certificate names no host.
                context.check_hostname = False
                context.verify_mode = ssl.CERT_REQUIRED
                context.load_cert_chain(file.name, password=password)
                context.load_verify_locations(cadata=public.decode())
        # Sessions are never resumed, so the server sends no TLS session tickets.
        server.num_tickets = 0
        return client, server

"""Connections on which both sides have proved that they know the secret of their job.

The key is never sent. Each side sends its release of localsgd and a random challenge, and answers
with an HMAC of both challenges. The side that connects goes first, so that a stranger is sent no
HMAC. With TLS it also requires the certificate of the job.
"""

from __future__ import annotations

import asyncio
import hmac
import secrets
import socket
import ssl
import struct
import subprocess
import tempfile
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property
from importlib.metadata import version
from pathlib import Path

type Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]

# A fixed name, the release of localsgd, and a random challenge.
_GREETING = struct.Struct("<8s32s32s")
_NAME, _PROOF_BYTES = b"localsgd", 32
# For connecting, and for the handshake.
TIMEOUT_S = 5.0
_CLOSING_S = 2.0
_CERTIFICATE_CONFIG = "[req]\ndistinguished_name = name\nprompt = no\n[name]\nCN = localsgd\n"
# OpenSSL's X509_V_FLAG_NO_CHECK_TIME: the clocks of the hosts may differ.
_AT_ANY_TIME = 0x200000


@dataclass(frozen=True)
class Secret:
    """The secret of a job.

    Attributes:
        key: a key that workers prove to know.
        certificate: the certificate in PEM format; empty without TLS.
        private_key: the certificate's private key; only for workers that accept connections.
    """

    key: str
    certificate: str = ""
    private_key: str = ""

    @classmethod
    def new(cls, *, tls: bool) -> Secret:
        """Creates a random key, and with ``tls`` a new certificate.

        Raises:
            RuntimeError: if openssl cannot create the certificate.
        """
        key = secrets.token_hex(32)
        return cls(key, *_new_certificate()) if tls else cls(key)

    @property
    def for_clients(self) -> Secret:
        """The secret for a worker that only connects to others."""
        return Secret(self.key, self.certificate)

    @cached_property
    def client_context(self) -> ssl.SSLContext | None:
        """The TLS settings for connecting to others; None without TLS."""
        if not self.certificate:
            return None
        # Accepts this certificate and no other, whatever the name of the host.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.load_verify_locations(cadata=self.certificate)
        context.verify_flags |= _AT_ANY_TIME
        return context

    @cached_property
    def server_context(self) -> ssl.SSLContext | None:
        """The TLS settings for accepting connections; None without TLS."""
        if not self.certificate:
            return None
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        # Python reads a private key only from a file.
        with tempfile.NamedTemporaryFile("w") as file:
            file.write(self.certificate + self.private_key)
            file.flush()
            context.load_cert_chain(file.name)
        return context


def _new_certificate() -> tuple[str, str]:
    """A self-signed certificate and its private key."""
    with tempfile.TemporaryDirectory() as folder:
        config, certificate, private_key = (
            Path(folder, name) for name in ("config", "cert", "key")
        )
        config.write_text(_CERTIFICATE_CONFIG)
        kind = ["-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
        files = ["-config", config, "-out", certificate, "-keyout", private_key]
        command = ["openssl", "req", *kind, "-days", "3650", *map(str, files)]
        try:
            subprocess.run(command, check=True, capture_output=True, text=True)
        except (OSError, subprocess.CalledProcessError) as error:
            reason = getattr(error, "stderr", None) or str(error)
            raise RuntimeError(
                f"TLS needs the program openssl on the host of rank 0, got: {reason.strip()}. "
                "Install it, or set LOCALSGD_TLS=0 to send the model in clear text"
            ) from None
        return certificate.read_text(), private_key.read_text()


class HandshakeError(ConnectionError):
    """The other side does not belong to the same job."""


class ReleaseError(HandshakeError):
    """The other side runs another release of localsgd."""


@cache
def release() -> str:
    """The installed release of localsgd."""
    return version("localsgd")


async def connect(address: str, port: int, secret: Secret) -> Streams:
    """Connects to a worker of the same job.

    Raises:
        HandshakeError: if something else answers.
        OSError, asyncio.TimeoutError: if nothing answers.
    """
    connecting = asyncio.open_connection(address, port, ssl=secret.client_context)
    try:
        streams = await asyncio.wait_for(connecting, TIMEOUT_S)
        await _check(streams, secret, accepts=False)
        return streams
    except ReleaseError as error:
        raise ReleaseError(f"the worker at {address}:{port} runs {error}") from None
    except (HandshakeError, ssl.SSLError, asyncio.IncompleteReadError, ConnectionResetError):
        raise HandshakeError(f"what answers at {address}:{port} is not this job") from None


async def accept(wire: socket.socket, secret: Secret) -> Streams:
    """Accepts a connection from a worker of the same job.

    Raises:
        OSError, EOFError, asyncio.TimeoutError: if it comes from anything else.
    """
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    loop, context = asyncio.get_running_loop(), secret.server_context
    transport, _ = await loop.connect_accepted_socket(
        lambda: protocol, wire, ssl=context, ssl_handshake_timeout=TIMEOUT_S if context else None
    )
    streams = reader, asyncio.StreamWriter(transport, protocol, reader, loop)
    await _check(streams, secret, accepts=True)
    return streams


async def close(writer: asyncio.StreamWriter) -> None:
    """Sends the rest and closes a connection. With TLS, it would otherwise outlive the loop."""
    # After a second call of ``close``, asyncio cannot abort a connection with TLS.
    if not writer.is_closing():
        writer.close()
    try:
        with suppress(OSError, asyncio.TimeoutError):
            await asyncio.wait_for(writer.wait_closed(), _CLOSING_S)
    finally:
        writer.transport.abort()


async def _check(streams: Streams, secret: Secret, *, accepts: bool) -> None:
    """Closes the connection unless the other side proves itself in time."""
    try:
        await asyncio.wait_for(_prove(*streams, secret.key, accepts), TIMEOUT_S)
    except BaseException:
        streams[1].transport.abort()
        raise


async def _prove(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, key: str, accepts: bool
) -> None:
    """The handshake of the side that accepts the connection, or of the one that connects."""
    own_release = release()
    own = _GREETING.pack(_NAME, own_release.encode(), secrets.token_bytes(32))
    writer.write(own)
    theirs = await reader.readexactly(_GREETING.size)
    name, their_release, _ = _GREETING.unpack(theirs)
    if name != _NAME:
        raise HandshakeError("a worker must send the greeting of localsgd")
    if their_release != _GREETING.unpack(own)[1]:
        shown = their_release.rstrip(b"\0").decode("ascii", "backslashreplace")
        raise ReleaseError(f"localsgd {shown!r}, and this worker {own_release!r}")
    greetings = theirs + own if accepts else own + theirs
    # The two proofs differ, so that a proof cannot be sent back as an answer.
    connecting, accepting = (
        hmac.digest(key.encode(), side + greetings, "sha256")
        for side in (b"connecting", b"accepting")
    )
    if not accepts:
        writer.write(connecting)
    proof = await reader.readexactly(_PROOF_BYTES)
    if not hmac.compare_digest(proof, connecting if accepts else accepting):
        raise HandshakeError("a worker must know the key of the job")
    if accepts:
        writer.write(accepting)

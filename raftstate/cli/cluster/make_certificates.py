"""Makes the keys and certificates of `raftstate certs`."""

from __future__ import annotations

import datetime
import ipaddress
import os
import re
from collections.abc import Sequence
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftstate._util.permissions import make_folder, opener
from raftstate._util.textfile import read_text
from raftstate._util.tls import CA_FILE, CA_KEY_FILE, CERTIFICATE_FILE, KEY_FILE
from raftstate.errors import ConfigError, FailedPreconditionError

_SKEW = datetime.timedelta(hours=1)
"""Certificates are valid from this long before they are made, because clocks differ."""


def make_authority(folder: Path, days: int) -> datetime.datetime:
    """Make a CA in a folder: its certificate and its key. Return when it ends."""
    key = _new_key()
    name = _named("raftstate CA")
    builder = (
        _builder(name, name, key, days)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
    )
    make_folder(folder)
    _write(folder / CA_KEY_FILE, _key_pem(key))
    certificate = _sign(builder, key)
    _write(folder / CA_FILE, certificate)
    return _end_of(certificate)


def make_certificate(
    folder: Path, name: str, hosts: Sequence[str], days: int, *, is_for_web: bool = False
) -> datetime.datetime:
    """Make FOLDER/NAME with a key and a certificate of the CA in FOLDER. Return when the certificate ends.

    `hosts`: where others reach the node; empty: the certificate is for a client. `is_for_web`: it only
    serves, and so opens no port of a node.
    """
    ca_certificate, ca_key = _load_authority(folder)
    key = _new_key()
    purposes = [] if is_for_web else [ExtendedKeyUsageOID.CLIENT_AUTH]
    builder = (
        _builder(_named(name), ca_certificate.subject, key, days, ca_certificate.not_valid_after_utc)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False
        )
    )
    if hosts:
        purposes.append(ExtendedKeyUsageOID.SERVER_AUTH)
        builder = builder.add_extension(
            x509.SubjectAlternativeName([_host(each) for each in hosts]), critical=False
        )
    builder = builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
    target = folder / name
    make_folder(target)
    _write(target / KEY_FILE, _key_pem(key))
    certificate = _sign(builder, ca_key)
    _write(target / CERTIFICATE_FILE, certificate)
    _write(target / CA_FILE, read_text(folder / CA_FILE).encode())
    return _end_of(certificate)


def _load_authority(folder: Path) -> tuple[x509.Certificate, EllipticCurvePrivateKey]:
    try:
        certificate = x509.load_pem_x509_certificate(read_text(folder / CA_FILE).encode())
        key = load_pem_private_key(read_text(folder / CA_KEY_FILE).encode(), None)
    except OSError as error:
        raise FailedPreconditionError(
            f"no CA in {folder}: {error.filename}: {error.strerror}; make one with `raftstate certs init`, or"
            " give the --dir of yours"
        ) from error
    except (ValueError, TypeError) as error:
        raise FailedPreconditionError(
            f"{folder} holds no CA that `raftstate certs init` made: {error}"
        ) from error
    if not isinstance(key, EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
        raise FailedPreconditionError(f"{folder / CA_KEY_FILE} is not the key of {folder / CA_FILE}")
    if certificate.not_valid_after_utc <= datetime.datetime.now(datetime.UTC):
        raise FailedPreconditionError(
            f"the CA in {folder} ended on {certificate.not_valid_after_utc:%Y-%m-%d}: make another one with"
            " `raftstate certs init --dir`, and issue all certificates again"
        )
    return certificate, key


def _new_key() -> EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def _key_pem(key: EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _named(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: EllipticCurvePrivateKey,
    days: int,
    end: datetime.datetime | None = None,
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    try:
        own_end = now + datetime.timedelta(days=days)
    except OverflowError as error:
        raise ConfigError(
            f"--days {days}: a certificate must end before the year 10000; give fewer days", field="days"
        ) from error
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _SKEW)
        .not_valid_after(min(end or own_end, own_end))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host.strip("[]")))
    except ValueError:
        pass
    if not re.fullmatch(r"(\*\.)?[A-Za-z0-9_]([A-Za-z0-9._-]*[A-Za-z0-9])?", host):
        raise ConfigError(f"--host {host!r} is not an address or host name; leave out the port", field="host")
    return x509.DNSName(host)


def _sign(builder: x509.CertificateBuilder, issuer: EllipticCurvePrivateKey) -> bytes:
    return builder.sign(issuer, SHA256()).public_bytes(Encoding.PEM)


def _end_of(certificate: bytes) -> datetime.datetime:
    return x509.load_pem_x509_certificate(certificate).not_valid_after_utc


def _write(path: Path, raw: bytes) -> None:
    """Replace a file in one step. Only the owner can read the new one."""
    made = path.with_name(f".{path.name}.new")
    with open(made, "wb", opener=opener) as file:
        file.write(raw)
    os.replace(made, path)

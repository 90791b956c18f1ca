"""Other people's programs in tests: whether they are installed, and a certificate for their TLS."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.lan.namespaces import run


def needs(*programs: str) -> pytest.MarkDecorator:
    missing = [program for program in programs if shutil.which(program) is None]
    return pytest.mark.skipif(bool(missing), reason=f"not installed: {', '.join(missing)}")


def certificate(folder: Path, name: str) -> tuple[Path, Path]:
    """One that signs itself, and its key."""
    made, key = folder / "tls.pem", folder / "tls.key"
    subject = ("-subj", "/CN=test", "-addext", f"subjectAltName={name}")
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *subject, "-out", str(made), "-keyout", str(key))
    return made, key

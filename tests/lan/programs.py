"""Helpers for third-party programs: installation checks and TLS certificates."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from tests.lan.namespaces import run
from tests.support.manual import section
from tests.support.printed_commands import BLOCK


def needs(*programs: str) -> pytest.MarkDecorator:
    missing = [program for program in programs if shutil.which(program) is None]
    return pytest.mark.skipif(bool(missing), reason=f"not installed: {', '.join(missing)}")


def certificate(folder: Path, name: str) -> tuple[Path, Path]:
    """Create a self-signed certificate and its key."""
    cert, key = folder / "tls.pem", folder / "tls.key"
    subject = ("-subj", "/CN=test", "-addext", f"subjectAltName={name}")
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *subject, "-out", str(cert), "-keyout", str(key))
    return cert, key


def nginx_of_the_guide(folder: Path) -> tuple[str, Path]:
    """The command that runs nginx for llm.example.com as in docs/guides/cloud-machine.md, and its certificate."""
    guide = section("guides/cloud-machine.md", "HTTPS only")
    (server,) = (block for language, block in BLOCK.findall(guide) if language == "nginx")
    cert, key = certificate(folder, "DNS:llm.example.com")
    server = re.sub(r"\S+/privkey.pem", str(key), re.sub(r"\S+/fullchain.pem", str(cert), server))
    config = f"daemon off; master_process off; pid {folder}/nginx.pid; events {{}} http {{ access_log off; {server} }}"
    (folder / "nginx.conf").write_text(config)
    return f"exec nginx -e stderr -c {folder}/nginx.conf", cert

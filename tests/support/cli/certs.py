"""Runs `quorate certs` on a certificate directory."""

from __future__ import annotations

from pathlib import Path

from click.testing import CliRunner

from quorate.cli.main import main


def certs(cert_dir: Path, *arguments: str) -> str:
    result = CliRunner().invoke(main, ["certs", *arguments, "--dir", str(cert_dir)])
    assert result.exit_code == 0, result.output
    return result.output


def certs_error(cert_dir: Path, *arguments: str) -> str:
    result = CliRunner().invoke(main, ["certs", *arguments, "--dir", str(cert_dir)])
    assert result.exit_code == 1
    return result.output

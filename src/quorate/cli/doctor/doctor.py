"""`quorate doctor`: prints the result of each check, or whether a node can be stopped."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Sequence

import click

from quorate.cli.common.admin_client import Endpoints
from quorate.cli.common.credentials import Credentials
from quorate.cli.common.endpoints import endpoint_option
from quorate.cli.common.errors import EXIT_FAILURE, EXIT_OUTCOME_UNKNOWN
from quorate.cli.common.terminal import allow_styles, echo
from quorate.cli.doctor.checks import Check, Result, run_checks
from quorate.cli.doctor.stop_safety import reasons_not_to_stop
from quorate.cli.doctor.survey import survey_cluster
from quorate.common.text import escape_controls

EPILOG = """\b
Examples:
  quorate doctor
  quorate doctor --endpoint 10.0.0.2:4181 --json
  quorate doctor --can-stop 1 && ssh node-1 sudo systemctl restart quorate

\b
Exit codes:
  0   every check is ok, warn or skipped; with --can-stop, stopping the node is safe
  1   a check failed or no node responded; with --can-stop, it is unsafe or in doubt
  2   the command line is invalid
  3   no check failed, but one is unknown because it could not cover every node
"""

MAX_FINDINGS_PER_LINE = 3


@click.command(epilog=EPILOG)
@endpoint_option
@click.option(
    "--can-stop",
    "node",
    type=click.IntRange(min=0),
    metavar="NODE",
    help="Only check that every group keeps a quorum of healthy voters without the node with this ID.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the results as JSON.")
def doctor(endpoints: Endpoints, node: int | None, as_json: bool) -> None:
    """Check a cluster for problems, or whether a node can be stopped.

    Checks the members, configuration, versions, certificates, disk latency, free space and clock skew. Prints one line
    for each check, which says what to do about any problem.

    --can-stop reserves nothing: simultaneous checks of two nodes can both pass although stopping both is unsafe. Check
    and stop one node at a time.
    """
    survey = asyncio.run(survey_cluster(endpoints, with_shards=node is not None))
    if node is not None:
        reasons = reasons_not_to_stop(survey, node)
        answer = {"node": node, "can_stop": not reasons, "reasons": reasons}
        echo(json.dumps(answer, indent=2) if as_json else _format_answer(node, reasons))
        sys.exit(EXIT_FAILURE if reasons else 0)
    checks = run_checks(survey, _own_expiries(endpoints.credentials), time.time())
    worst = max(check.result for check in checks)
    if as_json:
        echo(json.dumps({"result": worst.name.lower(), "checks": [*map(_check_to_dict, checks)]}, indent=2))
    else:
        for check in checks:
            color = {Result.OK: "green", Result.SKIPPED: None, Result.FAIL: "red"}.get(check.result, "yellow")
            label = click.style(f"{check.result.name.lower():7}", fg=color)
            summary = escape_controls(_summarize(check), keep="\n")
            echo(allow_styles(f"{label}  {check.name:13}  {summary}"))
    sys.exit({Result.FAIL: EXIT_FAILURE, Result.UNKNOWN: EXIT_OUTCOME_UNKNOWN}.get(worst, 0))


def _own_expiries(credentials: Credentials) -> dict[str, list[float]]:
    """Return the expiry times in the caller's certificate files, by option. An unreadable file has none."""
    expiries_s: dict[str, list[float]] = {}
    for option, path in (("--cert", credentials.cert_file), ("--ca", credentials.ca_file)):
        if path is not None:
            from quorate.common.security.ca import CertificateError, read_expiries  # slow to import

            try:
                expiries_s[option] = read_expiries(path)
            except CertificateError, OSError:
                expiries_s[option] = []
    return expiries_s


def _format_answer(node: int, reasons: Sequence[str]) -> str:
    if not reasons:
        return f"node {node} can be stopped: every group keeps a quorum without it"
    return "\n  ".join([f"do not stop node {node}:", *reasons])


def _summarize(check: Check) -> str:
    """Return a check's worst findings and their advice, as one line."""
    shown = check.findings[:MAX_FINDINGS_PER_LINE]
    parts = [finding.message for finding in shown]
    if omitted := len(check.findings) - len(shown):
        parts.append(f"and {omitted} more (see --json)")
    advice = "; ".join(dict.fromkeys(finding.advice for finding in shown if finding.advice))
    return "; ".join(parts) + (f". Next: {advice}" if advice else "")


def _check_to_dict(check: Check) -> dict[str, object]:
    return {
        "name": check.name,
        "result": check.result.name.lower(),
        "summary": _summarize(check),
        "findings": [
            {"result": finding.result.name.lower(), "message": finding.message, "advice": finding.advice or None}
            for finding in check.findings
        ],
    }

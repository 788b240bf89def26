"""`quorate worker`: runs the function jobs of some queues until it receives SIGTERM or Ctrl-C."""

from __future__ import annotations

import math
import os
import signal
from typing import TYPE_CHECKING, Final

import click

from quorate.cli.common.errors import CliError
from quorate.cli.kv.connect import CONSUL_SCHEME, ZOOKEEPER_SCHEME, ConnectionConfig, cluster_options

if TYPE_CHECKING:
    from quorate.client.worker.worker import WorkerSettings
    from quorate.objects.supervision.supervisor import WorkerOptions

MAX_CONCURRENCY: Final = 10_000
EPILOG: Final = """\b
Examples:
  quorate worker shop.jobs                            run the jobs of the queue "default"
  quorate worker shop.jobs -q emails -q reports       take from two queues in turn
  quorate worker images.py --processes 4 -c 4         use four cores for CPU-bound functions

\b
Exit codes:
  0   stopped by a signal
  1   a module does not load, or the cluster refuses the worker
  2   invalid arguments
"""


def _check_queues(context: click.Context, option: click.Parameter, names: tuple[str, ...]) -> tuple[str, ...]:
    from quorate.client.jobs.job import MAX_NAME_LENGTH

    for name in names:
        if len(name) > MAX_NAME_LENGTH:
            raise click.BadParameter(f"a name of {len(name)} characters: expected {MAX_NAME_LENGTH} at most")
        if not name or "," in name:
            raise click.BadParameter(f"{name!r}: expected one name; repeat the option for several queues")
    return names


def _check_seconds(context: click.Context, option: click.Parameter, seconds: float) -> float:
    if not math.isfinite(seconds):
        raise click.BadParameter("expected a number of seconds")
    return seconds


@click.command(epilog=EPILOG, context_settings={"show_default": True})
@click.argument("modules", metavar="MODULE...", nargs=-1, required=True)
@click.option(
    "-q",
    "--queue",
    "queues",
    metavar="NAME",
    multiple=True,
    default=["default"],
    callback=_check_queues,
    help="Queue to take jobs from. Can be repeated.",
)
@click.option(
    "-c",
    "--concurrency",
    type=click.IntRange(1, MAX_CONCURRENCY),
    default=16,
    metavar="N",
    help="Jobs that run at a time, in all processes together.",
)
@click.option(
    "--processes", type=click.IntRange(1, 256), default=1, metavar="N", help="Child processes that run the jobs."
)
@click.option(
    "--grace",
    type=click.FloatRange(0),
    default=25,
    metavar="SECONDS",
    callback=_check_seconds,
    help="How long running jobs may finish after SIGTERM or Ctrl-C. A second signal ends the wait.",
)
@click.option(
    "--ttl",
    type=click.FloatRange(2, 86_400),
    default=10,
    metavar="SECONDS",
    callback=_check_seconds,
    help="How long after a crash or a loss of contact other workers get this worker's jobs.",
)
@click.option(
    "--log-level",
    type=click.Choice(["info", "warning", "error"]),
    default="info",
    help="Minimum severity of the messages to log.",
)
@click.option("--log-format", type=click.Choice(["text", "json"]), default="text", help="Format of the log.")
@cluster_options
def worker(
    cluster: ConnectionConfig,
    modules: tuple[str, ...],
    queues: tuple[str, ...],
    concurrency: int,
    processes: int,
    grace: float,
    ttl: float,
    log_level: str,
    log_format: str,
) -> None:
    """Run background jobs with the functions of Python modules.

    A MODULE is a name such as shop.jobs, or the path of a Python file. The worker runs the functions with
    @quorate.activity that the modules define or import. It waits through outages of the cluster.
    """
    import asyncio

    from quorate.client.worker.worker import WorkerSettings
    from quorate.common.runtime.background_loop import loop_factory
    from quorate.common.runtime.log_config import LogConfig, configure_logging
    from quorate.errors import CannotStart, QuorateError
    from quorate.objects.supervision.supervisor import job_worker_options

    if (cluster.url or "").startswith((ZOOKEEPER_SCHEME, CONSUL_SCHEME)):
        raise click.BadParameter("job queues need the etcd API", param_hint="--url")
    if processes > concurrency:
        raise click.UsageError(f"--processes {processes} needs a --concurrency of at least {processes}")
    configure_logging(log := LogConfig(log_level, log_format), "worker")
    # Otherwise, a `quorate.Client()` in a job could reach another cluster. The password of --user stays private.
    inherited = {"url": cluster.url, **{name: cluster.options.get(name) for name in ("ca", "cert", "key")}}
    os.environ.update({f"QUORATE_{name.upper()}": str(value) for name, value in inherited.items() if value})
    settings = WorkerSettings(queues, concurrency, processes, grace, ttl)
    try:
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            runner.run(_run(cluster, settings, job_worker_options(modules, log)))
    except CannotStart as error:
        raise CliError(f"cannot load {', '.join(modules)}: see the error above.") from error
    except QuorateError as error:
        names = ", ".join(map(repr, queues))
        raise CliError(f"the cluster refuses the worker for the queues {names} ({error}).") from error


async def _run(cluster: ConnectionConfig, settings: WorkerSettings, options: WorkerOptions) -> None:
    import asyncio

    from quorate.client.async_client import AsyncClient
    from quorate.client.worker.worker import JobWorker

    async with cluster.open(recipes=True) as client:
        assert isinstance(client, AsyncClient)
        job_worker = JobWorker(client._context, settings, options)
        for number in signal.SIGTERM, signal.SIGINT:
            asyncio.get_running_loop().add_signal_handler(number, job_worker.stop)
        await job_worker.run()

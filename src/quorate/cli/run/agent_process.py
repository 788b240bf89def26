"""Runs a client agent as a process, with a real disk, signals, logging and an exit code."""

from __future__ import annotations

import asyncio
import logging
import random
import signal
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from quorate.cli.common.errors import EXIT_CORRUPT_DATA, EXIT_FAILURE, EXIT_INVALID_CONFIG
from quorate.common.runtime.background_loop import loop_factory
from quorate.common.runtime.format_version import UnknownFormatError
from quorate.common.runtime.log_config import LogConfig, configure_logging
from quorate.common.runtime.scheduler import Scheduler
from quorate.node.host.fd_limit import PREFERRED_FD_LIMIT, raise_fd_limit
from quorate.services.consul.api.process import LOG_LEVELS
from quorate.services.consul.client_agent.agent import ClientAgent
from quorate.services.consul.client_agent.config import AgentConfig
from quorate.services.consul.client_agent.state_file import CorruptStateError
from quorate.storage.disk.api import Disk
from quorate.storage.disk.posix import DataDirInUseError, PosixDisk

_log = logging.getLogger(__name__)


def run_agent(config: AgentConfig, load_config: Callable[[], AgentConfig]) -> int:
    """Run an agent until it is stopped, and return the exit code."""
    settings = config.settings
    configure_logging(LogConfig(format="json" if settings.log_json else "text"), settings.node_name)
    raise_fd_limit(PREFERRED_FD_LIMIT)
    try:
        with closing(PosixDisk(Path(settings.data_dir))) as disk, asyncio.Runner(loop_factory=loop_factory()) as runner:
            runner.run(_serve(config, load_config, disk))
    except CorruptStateError as error:
        _log.error("cannot start from %s: %s", settings.data_dir, error)
        return EXIT_CORRUPT_DATA
    except (DataDirInUseError, UnknownFormatError) as error:
        _log.error("cannot start: %s", error)
        return EXIT_INVALID_CONFIG
    except OSError as error:
        _log.error("cannot start: %s", error)
        return EXIT_FAILURE
    return 0


async def _serve(config: AgentConfig, load_config: Callable[[], AgentConfig], disk: Disk) -> None:
    def set_log_level(active: AgentConfig) -> None:
        logging.getLogger("quorate").setLevel(LOG_LEVELS[active.settings.log_level.lower()])

    def on_stop_signal(number: int) -> None:
        settings = agent.config.settings
        leaves = settings.leave_on_terminate if number == signal.SIGTERM else not settings.skip_leave_on_interrupt
        agent.stop(should_leave=leaves)

    loop = asyncio.get_running_loop()
    scheduler = Scheduler(time.monotonic, loop.call_soon, loop.call_later)
    set_log_level(config)
    agent = ClientAgent(config, load_config, disk, random.SystemRandom(), lambda: time.time_ns() // 10**6, scheduler)
    agent.on_reloaded = set_log_level
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, on_stop_signal, number)
    loop.add_signal_handler(signal.SIGHUP, agent.reload)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGHUP])
    await agent.run()

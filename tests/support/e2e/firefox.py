"""Drives the system's Firefox through WebDriver, because Playwright drives only its own build of it."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

import httpx

from tests.support.deadlines import scaled
from tests.support.programs import require_program

TIMEOUT_S: Final = scaled(120)


class Firefox:
    """A window of Firefox. A search for an element waits until there is one."""

    def __init__(self, client: httpx.Client) -> None:
        self._client = client

    def goto(self, url: str) -> None:
        _post(self._client, "url", url=url)

    def reload(self) -> None:
        _post(self._client, "refresh")

    def evaluate(self, function: str, *arguments: object) -> Any:
        return _post(self._client, "execute/sync", script=f"return ({function})(...arguments)", args=arguments)

    def click(self, role: str, name: str) -> None:
        """Click the control that has this role and name for a screen reader."""
        for element in self._find(f'//*[@aria-label="{name}" or normalize-space()="{name}"][self::a or self::button]'):
            if self._client.get(f"element/{element}/computedrole").json()["value"] == role:
                _post(self._client, f"element/{element}/click")
                return
        raise AssertionError(f"the page has no {role} named {name!r}")

    def wait_for_text(self, text: str) -> None:
        found = self._find(f'//body[contains(., "{text}")]')
        assert found, f"{text!r} is not in: {self.evaluate('() => document.body.innerText')}"

    def _find(self, xpath: str) -> list[str]:
        references = _post(self._client, "elements", using="xpath", value=xpath)
        return [element for reference in references for element in reference.values()]


def _post(client: httpx.Client, path: str, **body: object) -> Any:
    response = client.post(path, json=body)
    assert response.is_success, response.text
    return response.json()["value"]


@contextmanager
def firefox() -> Iterator[Firefox]:
    """Run Firefox in English without a display."""
    options = {
        "binary": shutil.which("firefox") or require_program("firefox-esr"),
        "args": ["-headless"],
        "prefs": {"intl.accept_languages": "en-GB"},
    }
    timeouts = dict.fromkeys(("script", "implicit"), int(1000 * TIMEOUT_S))
    capabilities = {"alwaysMatch": {"moz:firefoxOptions": options, "timeouts": timeouts}}
    with ExitStack() as stack:
        command = [require_program("geckodriver"), "--port", "0", "--websocket-port", "0"]
        driver = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(driver.terminate)
        assert driver.stdout is not None
        url = f"http://{driver.stdout.readline().split()[-1]}"
        client = stack.enter_context(httpx.Client(base_url=url, timeout=2 * TIMEOUT_S, trust_env=False))
        session = f"{url}/session/{_post(client, 'session', capabilities=capabilities)['sessionId']}"
        stack.callback(client.delete, session)
        client.base_url = httpx.URL(session)
        yield Firefox(client)

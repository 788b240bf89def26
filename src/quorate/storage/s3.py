"""Copies files to and from S3-compatible storage, with the optional library s3fs.

Every call blocks, possibly for minutes, so a node makes them only in a child process. Credentials and the region come
from the usual AWS sources: environment variables, `~/.aws`, a web identity, or the role of the instance.
"""

from __future__ import annotations

import importlib.util
import os
import re
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from quorate.common.addresses import hide_passwords, show_address

URL_PATTERN: Final = re.compile(r"s3://[\w.-]+(/[^?*\[\0]*)?")
"""The excluded characters would be read as a version or a wildcard."""
_PART_BYTES: Final = 16 << 20


class S3Error(Exception):
    """A request failed, the URL is invalid, or s3fs is not installed."""


def is_url(location: str) -> bool:
    """Return whether `location` is a URL of any scheme, so that a mistyped scheme is not taken for a relative path."""
    return re.match(r"\w+://", location) is not None


def require_s3fs() -> None:
    """Raise `S3Error` unless s3fs is installed. This does not import it, which takes about a second."""
    if importlib.util.find_spec("s3fs") is None:
        raise S3Error("s3:// URLs need the s3 extra: pip install 'quorate-cluster[s3]'")


class S3Client:
    """A blocking client that addresses objects by `s3://` URL. Every method raises `S3Error`."""

    def __init__(self, endpoint: str = "") -> None:
        if (shown := show_address(endpoint)) != endpoint:
            raise S3Error(f"the endpoint {shown} is not supported: expected https://HOST:PORT, without credentials")
        require_s3fs()
        import s3fs

        self._files = s3fs.S3FileSystem(
            endpoint_url=endpoint or None,
            use_listings_cache=False,
            max_concurrency=2,
            config_kwargs={"http_session_cls": _http_session_class()},
        )
        self._files.retries = 2  # Each of these includes the five attempts of botocore.

    def exists(self, url: str) -> bool:
        with _translate_errors("read", url):
            try:
                return bool(self._files.info(url)["type"] == "file")
            except FileNotFoundError:
                return False

    def list_names(self, url: str) -> list[str]:
        """Return the names of the objects directly under a prefix."""
        with _translate_errors("list", url):
            try:
                entries = self._files.ls(url, detail=True)
            except FileNotFoundError:
                return []
        return [entry["name"].rpartition("/")[2] for entry in entries if entry["type"] == "file"]

    def upload(self, path: Path, url: str) -> None:
        """Upload a file, and read it back to compare it. S3 creates an object only when its upload is complete."""
        with _translate_errors("write", url):
            self._files.put_file(str(path), url, chunksize=_PART_BYTES)
        with (
            _translate_errors("read back", url),
            path.open("rb") as original,
            self._files.open(url, "rb", cache_type="none") as copy,
        ):
            original.seek(0)  # On macOS, all opens of a path in /dev/fd share one position.
            while (part := original.read(_PART_BYTES)) == copy.read(_PART_BYTES):
                if not part:
                    return
        self.delete(url)
        raise S3Error(f"{url} differed from the uploaded file, and was deleted")

    def download(self, url: str, path: Path) -> None:
        with _translate_errors("read", url):
            self._files.get_file(url, str(path))

    def delete(self, url: str) -> None:
        with _translate_errors("delete", url):
            self._files.rm_file(url)


def _http_session_class() -> type:
    """Return an HTTP session class that accepts an intermediate CA in `AWS_CA_BUNDLE`.

    aiobotocore has no setting for this. The overridden method is private, so the extra `s3` bounds the version.
    """
    from aiobotocore.httpsession import AIOHTTPSession

    class Session(AIOHTTPSession):  # type: ignore[misc]
        def _get_ssl_context(self) -> ssl.SSLContext:
            context: ssl.SSLContext = super()._get_ssl_context()
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
            return context

    return Session


@contextmanager
def _translate_errors(action: str, url: str) -> Iterator[None]:
    if not URL_PATTERN.fullmatch(url):
        raise S3Error(f"{show_address(url)} is not supported: expected s3://BUCKET/KEY")
    try:
        yield
    except Exception as error:  # s3fs passes on the unrelated exception classes of botocore and aiohttp.
        # The error and its causes may repeat the URL of a proxy or an endpoint.
        addresses = [value for name, value in os.environ.items() if re.search("(?i)_proxy$|^AWS_ENDPOINT", name)]
        reason = hide_passwords(str(error), addresses) or type(error).__name__
        raise S3Error(f"cannot {action} {url}: {reason}") from None

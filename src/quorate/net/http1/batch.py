"""The messages of `POST /-/batch`, which carries several small, independent requests in one HTTP request.

The request is a JSON array of `BatchedRequest`, which share its headers. Each line of the response is a JSON array of
`BatchedResponse`, in the order in which the requests finished. A batch is neither atomic nor ordered. A status from 400
to 499 for the batch itself means that none of its requests was executed.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

BATCH_PATH: Final = "/-/batch"
MAX_BATCH_REQUESTS: Final = 32
MAX_BATCH_BYTES: Final = 128 << 10


class BatchedRequest(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One request in a batch."""

    method: Literal["GET", "POST"]
    path: str
    idempotency_key: str
    body: str
    request_id: str = ""


class BatchedResponse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to the request at `index` in a batch."""

    index: int
    status: int
    headers: tuple[tuple[str, str], ...]
    body: msgspec.Raw

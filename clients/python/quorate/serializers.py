"""Serialization of job data, results, progress and cached values."""

import json
from typing import Any, Protocol


class Serializer(Protocol):
    """An object with `dumps` and `loads`, such as the module `json`, `pickle` or `msgpack`."""

    def dumps(self, value: Any, /) -> str | bytes: ...

    def loads(self, data: bytes, /) -> Any: ...


class _Json:
    """Compact JSON that the Node.js package can read."""

    def dumps(self, value: Any, /) -> str:
        return json.dumps(value, separators=(",", ":"), allow_nan=False)

    def loads(self, data: bytes, /) -> Any:
        return json.loads(data)


JSON: Serializer = _Json()

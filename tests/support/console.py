"""A client of a node's JSON API."""

import json
from collections.abc import Iterator
from typing import Any

import requests

TIMEOUT_S = 30.0


class Api:
    """Calls one console.

    options: attributes of a `requests.Session`, such as `auth`, `cert` and `verify`.
    """

    def __init__(self, url: str, **options: Any) -> None:
        self.url = url
        self.session = requests.Session()
        self.session.trust_env = False
        for name, value in options.items():
            setattr(self.session, name, value)

    def send(self, method: str, path: str, **options: Any) -> requests.Response:
        return self.session.request(
            method, f"{self.url}/v1/{path}", timeout=TIMEOUT_S, allow_redirects=False, **options
        )

    def call(self, method: str, path: str, body: Any = None, **options: Any) -> Any:
        """Return the JSON of a request that must succeed."""
        response = self.send(method, path, json=body, **options)
        assert response.status_code in (200, 201, 204), response.text
        return response.json() if response.content else None

    def get(self, path: str, **query: Any) -> Any:
        return self.call("GET", path, params=query)

    def refusal(self, method: str, path: str, body: Any = None, **options: Any) -> tuple[int, str]:
        """Return the status and the reason of a request that must fail."""
        response = self.send(method, path, json=body, **options)
        assert response.status_code >= 400, response.text
        return response.status_code, response.json()["reason"]

    def steps(self, path: str, **query: Any) -> Iterator[Any]:
        """Yield the steps of a search to its end."""
        cursor = ""
        while cursor is not None:
            step = self.get(path, cursor=cursor, **query)
            cursor = step["cursor"]
            yield step

    def events(self, path: str, last_id: str = "", **query: Any) -> Iterator[tuple[str, str, Any]]:
        """Yield the name, the id and the data of each event."""
        with self.send(
            "GET", path, params=query, headers={"Last-Event-ID": last_id}, stream=True
        ) as response:
            assert response.status_code == 200, response.text
            fields = {}
            for line in response.iter_lines(chunk_size=None):
                name, _, value = line.decode().partition(": ")
                fields[name] = value
                if name == "data":
                    yield fields["event"], fields.get("id", ""), json.loads(value)


def texts(records: list[Any]) -> list[str | None]:
    """Return the values of records whose values are text or null."""
    return [each["value"] and each["value"]["text"] for each in records]

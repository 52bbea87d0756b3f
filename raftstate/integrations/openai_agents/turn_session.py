"""The session of one turn in a chat. With it, the SDK itself decides what the history keeps."""

from __future__ import annotations

from typing import Any


class TurnSession:
    """A session in memory. `earlier`: the chat's items before the turn. `added`: those of the turn."""

    session_settings = None

    def __init__(self, session_id: str, earlier: list[Any]) -> None:
        self.session_id = session_id
        self._earlier = earlier
        self.added: list[Any] = []

    async def get_items(self, limit: int | None = None) -> list[Any]:
        """Return the items, or the last `limit` of them."""
        items = self._earlier + self.added
        return items if limit is None else items[max(len(items) - limit, 0) :]

    async def add_items(self, items: list[Any]) -> None:
        """Add items to the turn."""
        self.added += items

    async def pop_item(self) -> Any:
        """Take back the turn's last item. The SDK does so before it repeats a request."""
        return self.added.pop() if self.added else None

    async def clear_session(self) -> None:
        """Take back the turn's items."""
        self.added.clear()

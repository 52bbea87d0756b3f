"""Web sessions: what a site remembers about a visitor."""

from raftstate.models.web_session.web_session import AsyncWebSession, WebSession

__all__ = ["AsyncWebSession", "WebSession"]

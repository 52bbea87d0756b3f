"""Web sessions: a site's data about each visitor."""

from raftstate.models.web_session.web_session import AsyncWebSession, WebSession

__all__ = ["AsyncWebSession", "WebSession"]

"""Conversations: messages, streamed answers, and the context for a language model."""

from raftstate.models.conversation.conversation import AsyncConversation

__all__ = ["AsyncConversation"]

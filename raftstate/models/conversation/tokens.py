"""Estimates the tokens of a message. A provider charges for what an attachment shows, not for its base64."""

from __future__ import annotations

import re
from base64 import b64decode
from collections.abc import Iterator
from typing import Any

import msgspec

from raftstate.models.base.streams.responses import ITEMS
from raftstate.models.conversation.formats import field_of

_CHARACTERS_PER_TOKEN = 4
_IMAGE_TOKENS = 1_600
"""Roughly the cost of the largest images."""
_PAGE_TOKENS = 3_000
"""Providers read a page both as text and as an image."""
_RECORDING_TOKENS = 2_000
"""About a minute of sound."""

_KINDS = {
    **dict.fromkeys(
        ("image", "image_url", "input_image", "image_file", "computer_screenshot", "image_generation_call"),
        "image",
    ),
    **dict.fromkeys(("audio", "audio_url", "input_audio", "output_audio"), "audio"),
    **dict.fromkeys(("video", "video_url", "input_video"), "video"),
    **dict.fromkeys(("file", "input_file", "document", "document_url"), "application"),
}
"""The types of blocks, and the media type for each."""
_MEDIA_FIELDS = ("media_type", "mime_type", "mimeType", "mediaType")
_DATA_FIELDS = ("data", "base64", "file_data", "bytes", "blob", "url", "document_url", "file_uri", "fileUri")
_DATA_URL = re.compile(r"data:([\w.+/-]*)[^,]{0,200};base64,")
_PAGE = re.compile(rb"/Type\s*/Page\b")


def estimate_tokens(content: object) -> int:
    """Estimate the tokens of a message: one for every four characters of its JSON. An image counts 1,600, a
    sound or a video 2,000, and a document 3,000 for each page that can be counted without unpacking it.
    """
    content = field_of(content, ITEMS) or content
    attachments = list(_attachments(content))
    characters = _count_characters(content) - sum(_count_characters(part) for part, _ in attachments)
    return characters // _CHARACTERS_PER_TOKEN + 1 + sum(tokens for _, tokens in attachments)


def _count_characters(content: object) -> int:
    return len(msgspec.json.encode(content, enc_hook=str))


def _attachments(part: Any, field: object = None) -> Iterator[tuple[object, int]]:
    """Yield the attachments in a part of a message, each with its tokens. `field`: the part's name."""
    if isinstance(part, list):
        for each in part:
            if field == "images" and isinstance(each, str | bytes):  # Ollama
                yield each, _IMAGE_TOKENS
            else:
                yield from _attachments(each)
    elif isinstance(part, dict):
        if (media := _media_type(part, field)) is not None:
            yield part, _count_tokens(media, _data_in(part))
        else:
            for name, each in part.items():
                yield from _attachments(each, name)
    elif isinstance(part, str) and (url := _DATA_URL.match(part)):
        yield part, _count_tokens(url[1], part)


def _media_type(block: dict[Any, Any], field: object) -> str | None:
    """Return the media type of a block; None: it is no attachment, or holds plain text."""
    if field_of(block.get("source"), "type") in ("text", "content") or block.get("type") == "text":
        return None
    for each in (block, block.get("source")):
        named = next(filter(None, (field_of(each, name) for name in _MEDIA_FIELDS)), None)
        if isinstance(named, str) and _data_in(block):
            return named
    kind = _KINDS.get(str(block.get("type"))) or (_KINDS.get(str(field)) if _data_in(block) else None)
    is_text = isinstance(block.get("text") or block.get("content"), str)
    return None if is_text else kind


def _data_in(block: Any) -> str | bytes:
    if isinstance(block, dict):
        for each in (*map(block.get, _DATA_FIELDS), _data_in(block.get("source") or block.get("file"))):
            if each and isinstance(each, str | bytes):
                return each
    return ""


def _count_tokens(media: str, data: str | bytes) -> int:
    if isinstance(data, str) and (url := _DATA_URL.match(data)):
        media = url[1] or media
        data = data[url.end() :]
    if media.startswith("image"):
        return _IMAGE_TOKENS
    if media.startswith(("audio", "video")):
        return _RECORDING_TOKENS
    try:
        raw = data if isinstance(data, bytes) else b64decode(data, validate=True)
    except ValueError:  # an address or an id
        return _PAGE_TOKENS
    if media.startswith("text") and raw:
        return len(raw) // _CHARACTERS_PER_TOKEN
    return _PAGE_TOKENS * max(1, len(_PAGE.findall(raw)))

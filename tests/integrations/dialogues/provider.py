"""A model's server on loopback. It speaks Chat Completions, Responses and Anthropic's Messages."""

from __future__ import annotations

import json
import threading
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, HTTPServer

from openai import AsyncOpenAI

_STREAM_OPTIONS = "stream", "stream_options"
_STOP_REASONS = {"length": "max_tokens", "content_filter": "refusal"}


def call(tool, **arguments):
    return tool, json.dumps(arguments)


@dataclass
class Ending:
    """Ends an answer early. `reason`: "length", "content_filter", or Anthropic's "pause_turn"."""

    reason: str


@dataclass
class Refusal:
    """The model's refusal, in place of a text. Only OpenAI's APIs have that."""

    text: str


class Provider(HTTPServer):
    """Gives these answers in order, and then "Done.". An answer is a status, or a list of texts and calls.

    The list may also have an `Ending` or a `Refusal`. For Responses, it may have whole items, such as those
    of hosted tools.

    Attributes:
        cut: the numbers of the requests whose streams end halfway, in good order. They use up no answer.
        has_end_marks: whether a stream has a `finish_reason`, or the event `response.completed`.
        refused: the option for which it refuses a request.
        bodies: those of all requests.
    """

    def __init__(self, *answers):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.cut, self.has_end_marks, self.refused = (), True, None
        self.restart(answers)

    def restart(self, answers):
        self.answers, self.given, self.bodies = answers, 0, []

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://127.0.0.1:{self.server_port}/v1"
        self.client = AsyncOpenAI(base_url=url, api_key="fake", max_retries=0)
        return self

    def __exit__(self, *error):
        self.shutdown()
        self.server_close()

    @property
    def requests(self):
        """The bodies, without what only asks for a stream."""
        return [{key: it for key, it in each.items() if key not in _STREAM_OPTIONS} for each in self.bodies]

    @property
    def streamed(self):
        return [bool(each.get("stream")) for each in self.bodies]

    def respond(self, path, body):
        """Return a status, and a body or the events of a stream."""
        self.bodies.append(body)
        if body.get(self.refused):
            return 400, {"error": {"message": f"unknown option {self.refused}"}}
        answer = self.answers[self.given] if self.given < len(self.answers) else ["Done."]
        is_cut = body.get("stream") and len(self.bodies) in self.cut
        number, self.given = (
            self.given,
            self.given + (not is_cut and (self.has_end_marks or not body.get("stream"))),
        )
        if isinstance(answer, int):
            return answer, {"error": {"message": "No."}}
        form = _message if "/messages" in path else _response if "/responses" in path else _completion
        whole, events, end = form(answer, number, body)
        if not body.get("stream"):
            return 200, whole
        return 200, events[: len(events) // 2] if is_cut else events + end * self.has_end_marks


class _Handler(BaseHTTPRequestHandler):
    def log_message(self, *args):
        pass

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        status, answer = self.server.respond(self.path, body)
        is_stream = isinstance(answer, list)
        text = "".join(map(_event, answer)) if is_stream else json.dumps(answer)
        self.send_response(status)
        self.send_header("content-type", "text/event-stream" if is_stream else "application/json")
        self.send_header("content-length", str(len(text)))
        self.send_header("retry-after", "0")
        self.end_headers()
        self.wfile.write(text.encode())


def _event(data):
    name = f"event: {data['type']}\n" if "type" in data else ""
    return f"{name}data: {json.dumps(data)}\n\n"


def _parts(answer, number):
    """Return an answer's text, its halves, and the id, tool and arguments of each call."""
    text = "".join(each for each in answer if isinstance(each, str))
    calls = [(f"call_{number}_{at}", *it) for at, it in enumerate(answer) if isinstance(it, tuple)]
    return text, [text[: len(text) // 2], text[len(text) // 2 :]] if text else [], calls


def _find(kind, answer):
    return next((each for each in answer if isinstance(each, kind)), None)


def _completion(answer, number, body):
    """Return an answer of Chat Completions: whole, as chunks, and the chunks that end it."""
    text, halves, calls = _parts(answer, number)
    head = {"id": f"answer_{number}", "created": 1, "model": body["model"]}
    usage = {"prompt_tokens": 100, "completion_tokens": 10, "total_tokens": 110}
    calls = [{"id": id, "type": "function", "function": {"name": it, "arguments": a}} for id, it, a in calls]
    ending, refusal = _find(Ending, answer), _find(Refusal, answer)
    reason = ending.reason if ending else "tool_calls" if calls else "stop"
    message = {"role": "assistant", "content": text or None, "tool_calls": calls or None}
    choice = {"index": 0, "message": message, "finish_reason": reason}

    def chunk(delta, reason=None):
        choices = [{"index": 0, "delta": delta, "finish_reason": reason}]
        return head | {"object": "chat.completion.chunk", "choices": choices}

    chunks = [chunk({"role": "assistant", "content": each}) for each in halves]
    chunks += [chunk({"tool_calls": [each | {"index": at}]}) for at, each in enumerate(calls)]
    if refusal:
        message["refusal"] = refusal.text
        chunks.append(chunk({"role": "assistant", "refusal": refusal.text}))
    end = [chunk({}, reason)]
    if (body.get("stream_options") or {}).get("include_usage"):
        end.append(chunk({}) | {"choices": [], "usage": usage})
    return head | {"object": "chat.completion", "choices": [choice], "usage": usage}, chunks, end


def _response(answer, number, body):
    """Return an answer of Responses: whole, as events, and the event that ends it."""
    text, halves, calls = _parts(answer, number)
    content = [{"type": "output_text", "text": text, "annotations": []}]
    ending, refusal = _find(Ending, answer), _find(Refusal, answer)
    if refusal:
        content = [{"type": "refusal", "refusal": refusal.text}]
    message = {"type": "message", "id": f"msg_{number}", "role": "assistant", "content": content}
    output = [message] * bool(text or refusal) + [
        {"type": "function_call", "id": f"fc_{id}", "call_id": id, "name": tool, "arguments": arguments}
        for id, tool, arguments in calls
    ]
    items = [each for each in answer if isinstance(each, dict)]
    output = items + [each | {"status": "completed"} for each in output]
    usage = {"input_tokens": 100, "output_tokens": 10, "total_tokens": 110}
    usage |= {"input_tokens_details": {"cached_tokens": 5}, "output_tokens_details": {"reasoning_tokens": 2}}
    begun = {"id": f"resp_{number}", "object": "response", "created_at": 1, "model": body["model"]}
    begun |= {"status": "in_progress", "output": [], "tools": [], "tool_choice": "auto"}
    whole = begun | {"status": "completed", "output": output, "usage": usage}
    if ending:
        reason = "max_output_tokens" if ending.reason == "length" else ending.reason
        whole |= {"status": "incomplete", "incomplete_details": {"reason": reason}}
    events = [{"type": "response.created", "response": begun}]
    for at, item in enumerate(output):
        place = {"output_index": at, "item_id": item["id"], "content_index": 0}
        is_text = item["type"] == "message"
        empty = item | {"content": []} if is_text else item
        events.append({"type": "response.output_item.added", "item": empty, **place})
        events += [{"type": "response.output_text.delta", "delta": it, **place} for it in halves if is_text]
        if is_text and refusal:
            events.append({"type": "response.refusal.done", "refusal": refusal.text, **place})
        events.append({"type": "response.output_item.done", "item": item, **place})
    return whole, events, [{"type": f"response.{whole['status']}", "response": whole}]


def _message(answer, number, body):
    """Return an answer of Anthropic's Messages: whole, as events, and the events that end it."""
    text, halves, calls = _parts(answer, number)
    deltas = [{"type": "text_delta", "text": each} for each in halves]
    blocks = [({"type": "text", "text": text}, {"text": ""}, deltas)] * bool(text)
    for id, tool, arguments in calls:
        block = {"type": "tool_use", "id": id, "name": tool, "input": json.loads(arguments)}
        blocks.append((block, {"input": {}}, [{"type": "input_json_delta", "partial_json": arguments}]))
    begun = {"id": f"msg_{number}", "type": "message", "role": "assistant", "model": body["model"]}
    begun |= {"content": [], "usage": {"input_tokens": 100, "output_tokens": 1}}
    events = [{"type": "message_start", "message": begun}]
    for at, (block, empty, deltas) in enumerate(blocks):
        events.append({"type": "content_block_start", "index": at, "content_block": block | empty})
        events += [{"type": "content_block_delta", "index": at, "delta": each} for each in deltas]
        events.append({"type": "content_block_stop", "index": at})
    stop, usage = {"stop_reason": "tool_use" if calls else "end_turn"}, begun["usage"] | {"output_tokens": 10}
    ending = _find(Ending, answer)
    if ending:
        stop = {"stop_reason": _STOP_REASONS.get(ending.reason, ending.reason)}
    whole = begun | stop | {"content": [each[0] for each in blocks], "usage": usage}
    return whole, events, [{"type": "message_delta", "delta": stop, "usage": usage}, {"type": "message_stop"}]

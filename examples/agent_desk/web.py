"""The web server: `uvicorn web:app`. It has no logins; add them before you serve real users."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

from billing import BILLING, subscription
from fastapi import FastAPI, Header, HTTPException
from fastapi.responses import FileResponse, StreamingResponse
from with_pydantic_ai import reply
from world import Billing, Subscription, Turn

import raftstate

UNBUFFERED = {"X-Accel-Buffering": "no"}  # nginx would hold the events back
store = raftstate.connect_async()


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncGenerator[None]:
    async with store:
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@app.post("/chat")
async def say(turn: Turn) -> None:
    async def save(both: raftstate.AsyncTogether) -> None:
        chat = both.conversation(turn.customer, owner=turn.customer)
        await chat.append({"role": "user", "content": turn.text}, id=turn.message_id, pending=True)
        await both.queue(reply).add(turn, id=turn.message_id, owner=turn.customer, group=turn.customer)

    await store.together(save)


@app.get("/chat/{customer}/events")
async def events(customer: str, last_event_id: str | None = Header(None)) -> StreamingResponse:
    updates = store.conversation(customer).follow(after=last_event_id)
    return StreamingResponse(updates.sse(), media_type="text/event-stream", headers=UNBUFFERED)


@app.get("/approvals")
async def approvals() -> dict[str, object]:
    asking = store.queue(reply).jobs(waiting_for="question")
    return {job.id: {wait.topic: wait.question for wait in job.waiting_for} async for job in asking}


@app.post("/approvals/{id}")
async def decide(id: str, topic: str, ok: bool) -> None:
    if not (job := await store.queue(reply).job(id)):
        raise HTTPException(404)
    await job.send(topic, ok)


@app.post("/subscribe/{customer}")
async def subscribe(customer: str) -> None:
    sub = Subscription(customer=customer, price=Decimal("19.90"), due=datetime.now(UTC))
    await store.queue(subscription).add(sub, id=customer, owner=customer)


@app.post("/webhook/{customer}/{event_id}")
async def webhook(customer: str, event_id: str, event: Billing) -> bool:
    if not (job := await store.queue(subscription).job(customer)):
        raise HTTPException(404)
    return await job.send(BILLING, event, id=event_id)

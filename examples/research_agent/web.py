"""The agent's web server: `uvicorn web:app`. It has no logins; check who asks before you serve real users."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path

from agent import Approval, Report, Request
from fastapi import FastAPI, Header, HTTPException
from fastapi.responses import FileResponse, StreamingResponse
from flow import APPROVAL, research

import raftstate

store = raftstate.connect_async()
runs = store.queue(research)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncGenerator[None]:
    async with store:
        yield


app = FastAPI(lifespan=lifespan)


async def find(id: str) -> raftstate.AsyncJob[Request, Report]:
    if job := await runs.job(id):
        return job
    raise HTTPException(404)


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@app.post("/runs")
async def start(request: Request) -> str:
    return (await runs.add(request, owner=request.user)).id


@app.get("/runs")
async def list_runs(user: str) -> list[dict[str, str]]:
    newest = runs.jobs(owner=user, newest_first=True, limit=100)
    return [{"id": job.id, "topic": job.data.topic, "status": job.status} async for job in newest]


@app.get("/runs/{id}")
async def result(id: str) -> Report:
    return await (await find(id)).result()


@app.post("/runs/{id}/approval")
async def approve(id: str, approval: Approval) -> None:
    await (await find(id)).send(APPROVAL, approval, id="approval")


@app.delete("/runs/{id}")
async def cancel(id: str) -> None:
    await (await find(id)).cancel(tidy=False)


@app.get("/runs/{id}/events")
async def events(id: str, last_event_id: str | None = Header(None)) -> StreamingResponse:
    stream = (await find(id)).events(after=last_event_id).sse()
    headers = {"X-Accel-Buffering": "no"}  # nginx would hold the events back
    return StreamingResponse(stream, media_type="text/event-stream", headers=headers)

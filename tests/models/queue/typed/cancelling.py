"""Runs jobs through a tidy cancel."""

import raftstate

whole = raftstate.job(cancel_scope="job", wait=0)


async def cancelled(store, *definitions):
    """Run a job until it waits, cancel it, and run it to its end. Return it with its warnings."""
    job = await store.queue(definitions[0]).add()
    await store.work(*definitions, until_empty=True)
    await job.cancel(tidy=True)
    return await ended(store, job, *definitions)


async def ended(store, job, *definitions):
    await store.work(*definitions, until_empty=True)
    await job.refresh()
    return job, [event.error for event in await job.timeline() if event.kind == "warning"]

"""A Django site. It can be imported only after Django is set up."""

from __future__ import annotations

import django
from django.core.cache import cache

from chaos.years.small import KEEP_S
from raftstate.integrations.django_sessions import SessionStore

if django.VERSION >= (6, 0):
    from django.tasks import task
else:
    from django_tasks import task


@task()
def greet(n: int) -> str:
    """Return a greeting."""
    return f"Hello, {n}!"


def serve(n: int) -> None:
    """Do what a request may do. Every other visitor logs out."""
    session = SessionStore()
    session["cart"] = [n]
    session.save()
    session.cycle_key()
    if n % 2:
        session.flush()
    cache.set(f"expiring-{n}", n, KEEP_S)
    cache.set(f"deleted-{n}", n, None)
    cache.delete(f"deleted-{n}")
    greet.enqueue(n)

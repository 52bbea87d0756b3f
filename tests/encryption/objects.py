"""Gives an owner one thing of each model, and tells what is there."""

from __future__ import annotations

STATES = {"idle": {"go": "busy"}, "busy": {"go": "idle"}}


def fill(store, name, owner, *, only_old=False):
    """Write things, all named `name`. Return the session's id. `only_old`: leave out what needs keys."""
    text = f"secret of {name}"
    chat = store.conversation(name, owner=owner, title=text, keep=3600)
    chat.append(text, id="q", pending=True)
    store.memory(owner).add(text).update(f"{text}!")
    store.agent(name, states=STATES, owner=owner, keep=3600).send("go", {"said": text})
    with store.session() as session:
        session["before"] = text
    with store.session(session.id) as session:
        session.log_in(owner)
        session["after"] = text
    if not only_old:
        store.put(name, text.encode(), owner=owner)
        store.workflow(name, owner=owner, keep=3600).checkpoint({"said": text})
        with store.file(name, "w", owner=owner) as file:
            file.write(text)
    return session.id


def add_without_owner(store, name, session_id, *, only_old=False):
    """Write to the things as a program does that names no owner."""
    text = f"secret for {name}"
    chat = store.conversation(name)
    with chat.answer("q") as answer:
        answer.write(text)
    chat.edit("q", text)
    chat.summarize(text, upto=1)
    store.together(lambda t: (t.conversation(name).append(text), t.agent(name).send("go", {"more": text})))
    with store.session(session_id) as session:
        session["later"] = text
    if not only_old:
        with store.workflow(name).claim() as run:
            run.step("one", lambda: text)
            run.checkpoint({"more": text}, tag="t", events=[{"type": "e", "data": text}])
        store.workflow(name).fork(f"{name} again").checkpoint({"fork": text})
        with store.file(name, "a") as file:
            file.write(text)


def seen(store, name, owner):
    """Return what readers and lists show of these things."""
    restored = store.workflow(name).restore()
    return {
        "pair": [row.value for row in store.range(prefix=name)],
        "messages": [each.content for each in store.conversation(name).messages()],
        "conversations": [each for each in store.conversations() if each == name],
        "hers": list(store.conversations(owner=owner)),
        "recent": [each.title for each in store.recent_conversations(owner)],
        "state": restored and restored.state,
        "workflows": [each for each in store.workflows() if each.startswith(name)],
        "her workflows": [each for each in store.workflows(owner=owner) if each.startswith(name)],
        "files": [each.size for each in store.files(name)],
        "sessions": [dict(each) for each in store.sessions(owner=owner)],
        "memories": [each.text for each in store.memory(owner).search("secret")],
        "remembered": [each for each in store.memories() if each == owner],
        "agents": [each.listed.data for each in store.agents(owner=owner)],
        "history": [each.sent for each in store.agent(name).history()],
    }

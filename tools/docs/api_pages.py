"""Generates the reference of the Python API, by public names, for generate.py.

The classes for threads are derived from the async ones at run time, so the client and the models are read by
introspection. Integrations are read from their source, because their frameworks need not be installed.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import textwrap
from collections.abc import Iterator
from functools import cache
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any, NamedTuple, get_args

import raftstate
from tools.docs.api_tasks import ESSENTIALS, TASKS
from tools.docs.text_blocks import GENERATED, escaped, prose, table

PACKAGE = Path(raftstate.__file__).parent
WIDTH = 84
"""Longer signatures get a line for each parameter."""
CONSTRUCTED = {"Delete", "Get", "Keyring", "LocalCluster", "Put", "Range", "Schedule", "Topic"}
"""Programs call these classes. They get all others from a call, so the constructors are left out."""
INTERNAL = {"size_bytes", "query", "weight"}
"""Fields of operations and compares that only the library uses. Pickles hold their names."""
HIDDEN = dict.fromkeys(("Compare", "Delete", "Get", "Put", "Range"), INTERNAL) | {"WorkflowRun": {"claim"}}
FIRST = ("job", "JobContext", "Queue", "Job", "Workflow", "Conversation")
"""These names come first on their models' pages. The others follow in the order of the alphabet."""
SHARES_CALLS_WITH = {"Together": "Client", "WorkflowRun": "Workflow"}
"""Calls that are the same in both classes are shown only for the second."""
USUAL_TIMEOUT = "seconds for each request to the store; None: the client's."
"""What `timeout` means in a call of the client or a model whose docstring doesn't explain it."""
INTEGRATIONS = {
    "langgraph": ("run_graph", "RaftSaver", "AsyncRaftSaver", "RaftStore", "RaftCache", "copy_threads"),
    "openai_agents": ("run_agent", "RaftSession"),
    "pydantic_ai": (
        "run_agent",
        "RaftDurability",
        "durable",
        "resolve_external_event",
        "fail_external_event",
        "RaftConversationStore",
    ),
    "claude_agent_sdk": ("RaftSessionStore",),
    "fastmcp": ("RaftKeyValue",),
    "asgi": ("SessionMiddleware",),
    "django_client": ("client", "close"),
    "django_sessions": ("SessionStore",),
    "django_cache": ("RaftCache",),
    "django_queue": ("RaftBackend",),
}
"""The public names in `raftstate.integrations`, by module."""
TWINS = """
Signatures are those for threads. A class for [asyncio](../../client.md#asyncio) has the same calls; those
that it awaits are marked.
"""
PLAIN_DATA = '"Plain data" in the manual'
"""How docstrings refer to that section."""
SECTIONS = re.compile(r"^(Args|Attributes|Returns|Yields|Raises):\n((?:(?: {4}.*)?(?:\n|\Z))*)", re.MULTILINE)

Function = ast.FunctionDef | ast.AsyncFunctionDef


class Entry(NamedTuple):
    """A function, class or method: its heading's level and text, its signature, and its docstring."""

    level: int
    heading: str
    code: str
    doc: str

    @property
    def name(self) -> str:
        """The heading without "class" or "type"."""
        return self.heading.removeprefix("class ").removeprefix("type ")


class Model(NamedTuple):
    """A model's page: its title, the packages of its classes, the client's calls for it, and its guide."""

    title: str
    packages: tuple[str, ...]
    calls: tuple[str, ...]
    guide: str


MODELS = {
    "jobs": Model(
        "Jobs",
        ("models.queue", "client.jobs", "models.base.steps"),
        ("queue", "queues", "jobs", "work", "worker"),
        "typed-jobs",
    ),
    "workflows": Model(
        "Workflows",
        ("models.workflow", "models.codec"),
        ("workflow", "workflows", "recent_workflows"),
        "workflows",
    ),
    "conversations": Model(
        "Conversations",
        ("models.conversation",),
        ("conversation", "conversations", "recent_conversations"),
        "conversations",
    ),
    "agents": Model("Agents", ("models.agent",), ("agent", "agents", "agent_stats"), "agents"),
    "memory": Model("Memory", ("models.memory",), ("memory", "memories"), "memory"),
    "sessions": Model("Web sessions", ("models.web_session",), ("session", "sessions"), "sessions"),
    "files": Model("Files", ("models.files",), ("file", "files", "delete_file", "follow_file"), "files"),
}


def api_pages() -> dict[str, str]:
    """Return the text of each page, by its path in docs/."""
    rest = [name for name in raftstate.__all__ if name not in (*FIRST, "__version__")]
    names = {
        page: [name for name in (*FIRST, *rest) if _page_of(name) == page] for page in ("client", *MODELS)
    }
    client = {entry.heading: entry for entry in _module(raftstate, names["client"])}
    model_pages = {}
    for page, model in MODELS.items():
        calls = [client.pop(f"Client.{call}")._replace(level=2) for call in model.calls]
        about = f"The [manual](../../models/{model.guide}.md) shows how to use this model. {TWINS}"
        model_pages[page] = (f"API: {model.title}", about, [*calls, *_module(raftstate, names[page])])
    listed = ", ".join(f"[{model.title.lower()}]({page}.md)" for page, model in MODELS.items())
    tasks = ", ".join(f"[{task.lower()}](#{_anchor(task)})" for task in TASKS)
    pages = {
        "client": (
            "API: Client and keys",
            f"This page goes by task: {tasks}. Most programs need only the [essentials](essentials.md).\n\n"
            f"{prose(TWINS)} Exceptions are under [errors](../errors.md). Each model has a page with its"
            f" classes and the client's calls for it: {listed}.",
            list(_by_task(list(client.values()))),
        ),
        **model_pages,
        "integrations": (
            "API: raftstate.integrations",
            "Each module but `asgi` needs its framework's [extra](../../quickstart.md#install). The classes"
            " implement their frameworks' interfaces, so inherited calls are left out.",
            [entry for module, names in INTEGRATIONS.items() for entry in _integration(module, names)],
        ),
        "testing": (
            "API: raftstate.testing",
            "See [testing with pytest](../../integrations/pytest.md).",
            list(_testing()),
        ),
    }
    targets = {
        entry.heading.removeprefix("class "): f"{page}.md#{_anchor(entry.heading)}"
        for page in names
        for entry in pages[page][2]
    }
    ambiguous = ("connect", "connect_async", "idempotency_key", "job", "where")
    links = {name: target for name, target in targets.items() if name not in ambiguous}
    links |= {
        entry.heading.removeprefix("langgraph.Async"): f"integrations.md#{_anchor(entry.heading)}"
        for entry in pages["integrations"][2]
        if entry.heading.startswith("langgraph.AsyncRaftSaver.")
    }
    return {
        f"reference/api/{page}.md": "\n\n".join(
            [f"# {title}", GENERATED, *_paragraphs(about), *(_markdown(entry, links) for entry in entries)]
        )
        + "\n"
        for page, (title, about, entries) in pages.items()
    } | {"reference/api/essentials.md": _essentials_page(targets | {"RaftstateError": "../errors.md"})}


def _by_task(entries: list[Entry]) -> Iterator[Entry]:
    """Yield a heading for each task, and its entries. Exit unless each entry has a task."""
    groups: dict[str, list[Entry]] = {}
    for entry in entries:
        name = entry.name if entry.name.startswith("Client.") else entry.name.partition(".")[0]
        groups.setdefault(name, []).append(entry._replace(level=3 if name == entry.name else 4))
    mismatched = groups.keys() ^ " ".join(TASKS.values()).split()
    if mismatched:
        raise SystemExit(
            f"add to TASKS in tools/docs/api_tasks.py, or remove: {', '.join(sorted(mismatched))}"
        )
    for task, names in TASKS.items():
        yield Entry(2, task, "", "")
        for name in names.split():
            yield from groups.pop(name)


def _essentials_page(targets: dict[str, str]) -> str:
    """Return the page of the names that most programs need. `targets`: the link for each name."""
    about = "Most programs need only these names. The [client's page](client.md) leads to all others."
    parts = ["# API: Essentials", GENERATED, about]
    for task, purposes in ESSENTIALS.items():
        rows = [(f"[`{name}`]({targets[name]})", purpose) for name, purpose in purposes.items()]
        parts += [f"## {task}", table(("name", "purpose"), rows)]
    return "\n\n".join(parts) + "\n"


# -- by introspection


def _page_of(name: str) -> str:
    """Return the page for a name that `raftstate` exports."""
    module = getattr(raftstate, name).__module__.removeprefix("raftstate.")
    return next((page for page, model in MODELS.items() if module.startswith(model.packages)), "client")


def _module(module: Any, names: list[str]) -> Iterator[Entry]:
    """Yield the entries for a module's names. A class for asyncio shares that of its twin for threads."""
    for name in names:
        thing, path = getattr(module, name), f"{module.__name__}.{name}"
        if inspect.isfunction(thing):
            yield Entry(2, name, _signature(path, thing), _doc(thing))
        elif hasattr(thing, "__metadata__"):  # an `Annotated`, whose marker has the description
            kind, marker = get_args(thing)
            yield Entry(2, f"type {name}", f"{path} = Annotated[{kind.__name__}, ...]", _doc(type(marker)))
        elif not inspect.isclass(thing):
            values = ", ".join(map(repr, get_args(thing)))
            yield Entry(2, f"type {name}", f"{path} = Literal[{values}]", "")
        elif not issubclass(thing, Exception) and name.removeprefix("Async") not in set(names) - {name}:
            yield from _class(path, thing, getattr(module, f"Async{name}", thing))


def _class(path: str, kind: type, twin: type) -> Iterator[Entry]:
    """Yield the entries for a class and its methods. `twin`: the class for asyncio, or `kind` itself."""
    name, doc = kind.__name__, _doc(twin)
    if kind is raftstate.Client:  # unlike other twins, the two differ; the last paragraphs are internal
        own, shared = (_doc(each).split("\n\n")[:-1] for each in (kind, twin))
        doc = "\n\n".join([*own, f"**AsyncClient:** {shared[0]}", *shared[1:]])
    if name in CONSTRUCTED:
        code = _signature(path, kind.__init__).removesuffix(" -> None")
    else:
        code = path if twin is kind else f"{path}  # in asyncio: {twin.__name__}"
        doc = SECTIONS.sub(lambda found: "" if found[1] in ("Args", "Raises") else found[0], doc)
    of_twin = _attributes(twin)
    rows = [
        f"    {key}: {prose(of_twin.get(key) or text)}"
        for key, text in _attributes(kind).items()
        if _is_shown(name, key) and not re.search(rf"^    (\w+, )*{key}[:,]", doc, re.MULTILINE)
    ]
    if rows:
        heading = "" if re.search(r"^Attributes:\n(?: {4}.*\n?)*\Z", doc, re.MULTILINE) else "\n\nAttributes:"
        doc = "\n".join([doc.rstrip() + heading, *rows])
    methods = _methods(kind, twin)
    if other := SHARES_CALLS_WITH.get(name):
        shared_calls = _methods(getattr(raftstate, other), getattr(raftstate, f"Async{other}"))
        same = [key for key in methods if methods[key] == shared_calls.get(key)]
        methods = {key: method for key, method in methods.items() if key not in same}
        doc = f"{doc.rstrip()}\n\nIt also has {', '.join(f'`{other}.{key}`' for key in same)}."
    yield Entry(2, f"class {name}", code, doc)
    for key, (signature, text) in methods.items():
        yield Entry(3, f"{name}.{key}", signature, text)


def _methods(kind: type, twin: type) -> dict[str, tuple[str, str]]:
    """Return the signature and the docstring of each public method, by its name."""
    found = {}
    for key in sorted({key for base in _bases(kind) for key in vars(base)}):
        method = getattr(kind, key, None)
        if _is_shown(kind.__name__, key) and (inspect.isfunction(method) or inspect.ismethod(method)):
            other = getattr(twin, key, method)
            is_awaited = twin is not kind and inspect.iscoroutinefunction(inspect.unwrap(other))
            awaited = "  # in asyncio: await" if is_awaited else ""
            doc = _merged(method, other)
            if "timeout" in inspect.signature(method).parameters:
                doc = _with_timeout(doc)
            found[key] = _signature(key, method) + awaited, doc
    return found


def _with_timeout(doc: str) -> str:
    """Return the docstring of a method that takes a `timeout`, with a row that explains it."""
    if re.search(r"^    (\w+, )*timeout[:,]", doc, re.MULTILINE):
        return doc
    row = f"    timeout: {USUAL_TIMEOUT}"
    section = SECTIONS.search(doc)
    if section is None:
        return f"{doc}\n\nArgs:\n{row}"
    if section[1] == "Args":
        return doc.replace(section[0], f"{section[0].rstrip()}\n{row}\n\n")
    return doc.replace(section[0], f"Args:\n{row}\n\n{section[0]}")


def _is_shown(class_name: str, member: str) -> bool:
    return not member.startswith("_") and member not in HIDDEN.get(class_name, ())


def _bases(kind: type) -> list[type]:
    """Return raftstate's classes among a class and its bases, the class itself last."""
    return [base for base in reversed(kind.__mro__) if base.__module__.startswith("raftstate")]


def _attributes(kind: type) -> dict[str, str]:
    """Return a class's fields, its properties and what its constructor sets, each with its docstring."""
    found: dict[str, str] = {}
    for base in _bases(kind):
        definition = _definitions(Path(inspect.getfile(base)))[base.__name__]
        bodies = [node.body for node in definition.body if getattr(node, "name", "") == "__init__"]
        for body in (definition.body, *bodies):
            for node, below in pairwise([*body, None]):
                match node:
                    case ast.AnnAssign(target=ast.Name(id=name)) if body is definition.body:
                        found[name] = _text_of(below)
                    case (
                        ast.AnnAssign(target=ast.Attribute(attr=name))
                        | ast.Assign(targets=[ast.Attribute(value=ast.Name(id="self"), attr=name)])
                    ):
                        found[name] = _text_of(below) or found.get(name, "")
        found |= {name: _doc(value) for name, value in vars(base).items() if isinstance(value, property)}
    return found


def _text_of(node: ast.AST | None) -> str:
    match node:
        case ast.Expr(value=ast.Constant(value=str(text))):
            return text
    return ""


def _doc(thing: Any) -> str:
    return inspect.cleandoc(thing.__doc__ or "")


def _merged(method: Any, twin: Any) -> str:
    """Return the full docstring of a method for threads, which may only refer to that of its async twin."""
    own, full = _doc(method), _doc(twin)
    if method is twin or "`Async" not in own:
        return own or full
    added = [each for each in re.split(r"(?<=\.) ", prose(SECTIONS.sub("", own))) if "`Async" not in each]
    added = [each for each in added if each not in prose(full)]
    sections = [found[0] for found in SECTIONS.finditer(own)]
    return "\n\n".join([full.rstrip(), f"With threads: {' '.join(added)}", *sections]) if added else full


def _signature(name: str, function: Any) -> str:
    """Return a function's signature. Only plain defaults are shown: others print differently in each run."""
    signature = inspect.signature(function)
    parameters = []
    for each in signature.parameters.values():
        if each.name == "self":
            continue
        stars = {each.VAR_POSITIONAL: "*", each.VAR_KEYWORD: "**"}.get(each.kind, "")
        if each.kind is each.KEYWORD_ONLY and not any(text.startswith("*") for text in parameters):
            parameters.append("*")
        is_plain = type(each.default) in (type(None), bool, int, float, str, bytes) or each.default == ()
        is_plain = is_plain or repr(each.default).isdigit()
        default = "" if each.default is each.empty else f" = {each.default!r}" if is_plain else " = ..."
        parameters.append(f"{stars}{each.name}{_annotation(': ', each.annotation)}{default}")
    returned = function.__annotations__.get("return", signature.return_annotation)
    prefix = "async " if inspect.iscoroutinefunction(function) else ""
    return _laid_out(prefix + name, parameters, _annotation(" -> ", returned))


def _annotation(sign: str, annotation: Any) -> str:
    if annotation is inspect.Parameter.empty:
        return ""
    if isinstance(annotation, str):
        return sign + re.sub(r"\b(?:models|raftstate)\.", "", annotation)
    text = re.sub(r"ForwardRef\('(.*?)'\)", r"\1", inspect.formatannotation(annotation))
    return sign + re.sub(r"[\w.]+\.", "", text)  # without modules


def _laid_out(name: str, parameters: list[str], returned: str) -> str:
    line = f"{name}({', '.join(parameters)}){returned}"
    if len(line) <= WIDTH:
        return line
    return "\n".join([f"{name}(", *(f"    {each}," for each in parameters), f"){returned}"])


def _testing() -> Iterator[Entry]:
    for name, node in _definitions(PACKAGE / "testing.py").items():
        kind = re.sub(r"Iterator\[(.*)\]", r"\1", ast.unparse(node.returns))
        yield Entry(2, f"fixture {name}", f"{name}: {kind}", ast.get_docstring(node))
    yield from _module(importlib.import_module("raftstate.testing"), ["JobDriver", "LocalCluster"])


# -- from the source


@cache
def _definitions(*files: Path) -> dict[str, Any]:
    """Return the classes and functions that these files define, by name."""
    nodes = [node for file in files for node in ast.parse(file.read_text("utf-8")).body]
    return {node.name: node for node in nodes if isinstance(node, ast.ClassDef | Function)}


def _integration(module: str, names: tuple[str, ...]) -> Iterator[Entry]:
    path = PACKAGE / "integrations" / module
    defined = _definitions(*(sorted(path.rglob("*.py")) or [path.with_suffix(".py")]))
    yield Entry(2, f"raftstate.integrations.{module}", "", "")
    for name in names:
        node = defined[name]
        if not isinstance(node, ast.ClassDef):
            yield Entry(3, f"{module}.{name}", _source_signature(name, node), ast.get_docstring(node) or "")
            continue
        methods = {each.name: each for each in node.body if isinstance(each, Function)}
        code = _source_signature(name, methods["__init__"]) if "__init__" in methods else name
        yield Entry(3, f"{module}.{name}", code.removesuffix(" -> None"), ast.get_docstring(node) or "")
        for key, method in sorted(methods.items()):
            if not key.startswith("_") and (doc := ast.get_docstring(method)):
                is_property = "property" in map(ast.unparse, method.decorator_list)
                code = key if is_property else _source_signature(key, method)
                yield Entry(4, f"{module}.{name}.{key}", code, doc)


def _source_signature(name: str, node: Function) -> str:
    given = node.args

    def shown(argument: ast.arg, default: ast.expr | None = None) -> str:
        return ast.unparse(argument) + ("" if default is None else f" = {ast.unparse(default)}")

    positional = [*given.posonlyargs, *given.args]
    defaults = [*[None] * (len(positional) - len(given.defaults)), *given.defaults]
    parameters = [each for each in map(shown, positional, defaults) if each not in ("self", "cls")]
    if given.vararg or given.kwonlyargs:
        parameters.append(f"*{shown(given.vararg) if given.vararg else ''}")
    parameters += map(shown, given.kwonlyargs, given.kw_defaults)
    if given.kwarg:
        parameters.append(f"**{shown(given.kwarg)}")
    prefix = "async " if isinstance(node, ast.AsyncFunctionDef) else ""
    return _laid_out(prefix + name, parameters, f" -> {ast.unparse(node.returns)}" if node.returns else "")


# -- Markdown


def _anchor(heading: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def _markdown(entry: Entry, links: dict[str, str]) -> str:
    """Return an entry as Markdown. `links`: the target for each name that a docstring may refer to."""

    def linked(found: re.Match[str]) -> str:
        name = re.sub(r"^(raftstate\.(models\.)?)?(Async)?", "", found[1])
        is_own = name == entry.heading.removeprefix("class ")
        return f"[{found[0]}]({links[name]})" if name in links and not is_own else found[0]

    parts = [f"{'#' * entry.level} {entry.heading}"]
    if entry.code:
        parts.append(f"```py\n{entry.code}\n```")
    parts += [
        block if block.startswith("```") else re.sub(r"`([\w.]+)`", linked, escaped(block))
        for block in _blocks(entry.doc)
    ]
    return "\n\n".join(parts).replace(PLAIN_DATA, "[plain data](../../concepts.md#plain-data)")


def _blocks(doc: str) -> Iterator[str]:
    """Yield the paragraphs, examples and sections of a docstring as Markdown."""
    while found := SECTIONS.search(doc):
        yield from _paragraphs(doc[: found.start()])
        yield from _section(found[1], textwrap.dedent(found[2]).strip())
        doc = doc[found.end() :]
    yield from _paragraphs(doc)


def _paragraphs(text: str) -> Iterator[str]:
    paragraphs = [each for each in text.strip("\n").split("\n\n") if each.strip()]
    for is_code, group in groupby(paragraphs, lambda each: each.startswith("    ")):
        if is_code:
            yield "```py\n" + textwrap.dedent("\n\n".join(group)) + "\n```"
            continue
        for paragraph in group:
            yield "\n".join(map(prose, re.split(r"\n(?=- )", paragraph))).replace(":\n- ", ":\n\n- ", 1)


def _section(title: str, body: str) -> Iterator[str]:
    if title in ("Returns", "Yields"):
        yield f"**{title}:** {prose(body)}"
        return
    items = [prose(item).partition(":") for item in re.split(r"\n(?=\S)", body)]
    rows = [(", ".join(f"`{name}`" for name in names.split(", ")), text.strip()) for names, _, text in items]
    first = {"Args": "argument", "Attributes": "attribute", "Raises": "raises"}[title]
    if explained := [(names, text.replace("|", r"\|")) for names, text in rows if text]:
        yield table((first, "when" if title == "Raises" else "meaning"), explained)
    if plain := [names for names, text in rows if not text]:
        yield f"**{'Also' if explained else title}:** {', '.join(plain)}."

"""Makes HTML from templates. Jinja escapes every value, and no template marks one as safe."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec
from jinja2 import Environment, PackageLoader, StrictUndefined

from raftstate.integrations.langgraph.inspection import messages_of
from raftstate.ui import formats, schema_forms
from raftstate.ui.arguments import Input
from raftstate.ui.failures import Failure
from raftstate.ui.logins import Visitor
from raftstate.ui.routes import TAB_ARGUMENTS, VIEWS, WORK
from raftstate.ui.views.actions import Action, Plan
from raftstate.ui.views.agents import is_drawn
from raftstate.ui.views.workflows import title_of


def tab(view: str) -> str:
    """Return the address at which a tab opens its view."""
    return formats.link(view, **TAB_ARGUMENTS.get(view, {}))


_templates = Environment(
    loader=PackageLoader("raftstate.ui"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
    auto_reload=False,
)
_templates.globals |= {"link": formats.link, "linker": formats.linker, "tab": tab}
_FILTERS = *formats.FILTERS, is_drawn, title_of, messages_of, schema_forms.is_yes_or_no, schema_forms.is_open
_templates.filters |= {each.__name__: each for each in _FILTERS}


class Frame(NamedTuple):
    """The data for every page's header and menu. `visitor`: None before the login. `tab`: the chosen one."""

    visitor: Visitor | None
    tab: str
    page_token: str
    is_logged_in: bool

    @property
    def work(self) -> dict[str, str]:
        """The tabs of Work that the visitor may see: their titles by their views."""
        visitor = self.visitor
        return {
            name: title
            for name, (title, *keys) in WORK.items()
            if visitor and any(map(visitor.readable, keys))
        }


def prepare() -> None:
    """Compile all templates, so that no visitor waits for that."""
    for name in _templates.list_templates():
        _templates.get_template(name)


def view(name: str, shown: object, arguments: msgspec.Struct, frame: Frame) -> str:
    """Return the page of a view."""
    return _render(name.replace("/", "_"), frame, **_template_values(name, shown, arguments))


def live_part(name: str, shown: object, arguments: msgspec.Struct, frame: Frame) -> str:
    """Return the part of a view's page that changes while it is open."""
    return _render(
        name.replace("/", "_"), frame, layout="part.html", **_template_values(name, shown, arguments)
    )


def _template_values(name: str, shown: object, arguments: msgspec.Struct) -> dict[str, Any]:
    fields = msgspec.structs.fields(arguments)
    given = {each.name: value for each in fields if (value := getattr(arguments, each.name)) != each.default}
    live = VIEWS[name].live and formats.link(f"live/{name}", **given)
    return {
        "v": shown,
        "a": arguments,
        "here": formats.linker(name, **given),
        "live": live,
        "api": formats.link(f"api/{name}", **given),
    }


def question(
    step: Action, plan: Plan, inputs: Sequence[Input], variants: dict[str, str], action: str, frame: Frame
) -> str:
    """Return the page that says what will happen, with the form that does it."""
    return _render("question", frame, step=step, plan=plan, inputs=inputs, variants=variants, action=action)


def login(onward: str, error: str, frame: Frame) -> str:
    """Return the page that asks for a token."""
    return _render("login", frame, onward=onward, error=error)


def failure(failure: Failure, frame: Frame) -> str:
    """Return the page of an error."""
    return _render("failure", frame, failure=failure)


def manual(document: dict[str, Any], frame: Frame) -> str:
    """Return the page that lists the calls of an OpenAPI document."""
    return _render("api", frame, document=document)


def _render(template: str, frame: Frame, **values: Any) -> str:
    defaults = {"frame": frame, "layout": "page.html", "live": None, "api": None}
    return formats.revealed(_templates.get_template(f"{template}.html").render(defaults | values))

"""Makes HTML from templates. Jinja escapes every value, and no template marks one as safe."""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec
from jinja2 import Environment, PackageLoader, StrictUndefined

from raftstate.integrations.langgraph.inspection import messages_of
from raftstate.ui import formats, schema_forms
from raftstate.ui.logins import Visitor
from raftstate.ui.routes import TAB_ARGUMENTS, VIEWS, WORK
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


def view(name: str, shown: object, arguments: msgspec.Struct, frame: Frame, layout: str = "page.html") -> str:
    """Return a view's page. With the layout "part.html", return only the part that changes live."""
    fields = msgspec.structs.fields(arguments)
    given = {each.name: value for each in fields if (value := getattr(arguments, each.name)) != each.default}
    live = VIEWS[name].live and formats.link(f"live/{name}", **given)
    here = formats.linker(name, **given)
    api = formats.link(f"api/{name}", **given)
    template = name.replace("/", "_")
    return render(template, frame, layout=layout, v=shown, a=arguments, here=here, live=live, api=api)


def render(template: str, frame: Frame, **values: Any) -> str:
    """Return a page, made from the template with this name."""
    defaults = {"frame": frame, "layout": "page.html", "live": None, "api": None}
    return formats.revealed(_templates.get_template(f"{template}.html").render(defaults | values))

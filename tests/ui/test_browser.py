"""The web UI in Chromium."""

from __future__ import annotations

import pytest
from selenium.webdriver import ActionChains, Keys

import raftstate
from raftstate.supervisor import LocalCluster, free_ports
from raftstate.ui.formats import link
from raftstate.ui.views.lists import LOOKS_MAX
from tests.support import threads
from tests.system.docs.pages import EXAMPLES
from tests.ui import large, shop
from tests.ui.browser import MISSING, chromium
from tests.ui.serving import TIMEOUT_S, close, serving

pytestmark = [
    pytest.mark.gate,
    pytest.mark.processes,
    pytest.mark.skipif(bool(MISSING), reason="needs Debian's chromium and chromium-driver"),
]

MARKUP = "\"'></title></pre></textarea><script>window.hit=1</script><img src=x id=hit>{{7*7}}"
IN_MARKUP = MARKUP[-50:]
"""The name of a queue has at most 70 bytes."""
SHOWN = {
    "home": "Some work needs a person",
    "workflows": "invoices/march",
    "workflow": "rates loaded",
    "workflow/checkpoint": '"stage": "reminding"',
    "workflow/compare": "5 differences",
    "workflow/step": '"orders": 1204',
    "queues": "thumbnails",
    "jobs": "550 no such mailbox",
    "job": "the server has refused the address",
    "search": "550 no such mailbox",
    "agents": "asks a human",
    "agent": "refunds above 20 need approval",
    "conversations": "Charged too much",
    "conversation": "When will I have it?",
    "memories": "ann",
    "memory": "a customer since 2019",
    "remembered": "likes tea",
    "sessions": "bo",
    "session": "lamp",
    "notes": "Who stepped in",
    "keys": "stock/",
    "key": '"orders_per_minute": 400',
    "threads": "refund-1187",
    "thread": "Refund 36 €?",
    "files": "receipts/1187.txt",
    "file": "1 lamp, 48.00 €",
    "person": "order-1187",
    "failed job": "It has failed in the step “ship”",
    "asking job": "Ship an order above 500 €?",
    "failed workflow": "address['zip']",
    "failed first": "KeyError: 'zip'",
    "all jobs": "in Europe/Berlin, next on Mon",
    "question": "A new workflow will begin",
    "login": "Token",
    "api": "/api/follow/conversation",
}


@pytest.fixture(scope="module")
def _chromium(tmp_path_factory):
    with chromium(tmp_path_factory.mktemp("chromium")) as browser:
        yield browser


@pytest.fixture
def browser(_chromium, server):
    _chromium.open(f"{server.link}&next=/login")  # Home would keep its figures for the test
    _chromium.open("about:blank")
    _chromium.look()
    _chromium.complaints()
    yield _chromium
    _chromium.open("about:blank")


@pytest.fixture(scope="module")
def server(cluster):
    with serving(cluster.url, "--timeout", TIMEOUT_S, "--app", EXAMPLES) as server:
        yield server


def test_each_page_shows_its_data_and_fits_on_a_phone(browser, server):
    browser.look(width=360)
    server.home()
    for name, path in shop.pages(server).items():
        browser.open(server.url + path)
        assert SHOWN[name] in browser.js("document.querySelector('main').textContent"), name
        assert browser.js("document.documentElement.scrollWidth") <= 360, name
    assert browser.complaints() == []


@pytest.mark.slow
def test_one_click_leads_from_home_to_the_line_that_has_failed_and_its_input(browser, server):
    server.home()
    browser.open(server.url)
    browser.click("order-1187", "#failed")
    browser.sees("address['zip']", "details[open]")
    assert "Mill Lane 4" in browser.text("main")
    assert "the bank has not answered" not in browser.text("main")
    browser.find("[data-key='step charge'] summary").click()
    browser.sees("the bank has not answered", ".run")
    bars = "[...document.querySelectorAll('[data-key=\"step ship\"] line')].map((it) => it.getBBox().x)"
    assert browser.js(bars) == sorted(browser.js(bars)) != [0, 0, 0]


@pytest.mark.slow
def test_an_id_stays_on_one_line(browser, server, store):
    store.queue("long ids").add(id="-".join(["0123456789abcdef"] * 4))
    browser.look(width=360)
    browser.open(server.url + link("jobs", queue="long ids"))
    assert browser.js("document.querySelector('td a').getBoundingClientRect().height") < 30
    assert browser.js("document.querySelector('.scrolls').scrollWidth") <= 360


@pytest.mark.slow
def test_a_person_approves_on_home_and_another_is_forgotten(browser, server, store):
    def ask(job):
        return job.receive("approval", question="Refund it?")

    queue = store.queue("approvals")
    job = queue.add({"sum": 36}, id="j")
    queue.work(ask, until_empty=True)
    assert server.post("queue/pause", queue="other").status == 200  # Home reads again after an action
    browser.open(server.url)
    browser.sees("sum\n36", "#questions")
    browser.click("No…", "[data-key^='approvals j']")
    browser.sees("will get no as the answer to “Refund it?”", "dialog")
    browser.click("Answer no", "dialog")
    browser.sees("answered “approval” with no", ".timeline")
    queue.work(ask, until_empty=True)
    assert job.result() is False

    store.memory("gone").add("likes tea")
    browser.open(server.url + link("person", owner="gone"))
    browser.click("Forget…")
    browser.find("dialog [name=confirm]").send_keys("gon", Keys.ENTER)
    browser.sees("nothing was done", "dialog")
    browser.find("dialog [name=confirm]").send_keys("e", Keys.ENTER)
    browser.sees("The models hold nothing of this person")


@pytest.mark.slow
def test_a_job_is_retried_by_keyboard(browser, server, store):
    def tab_to(text):
        for _ in range(25):
            if browser.js("document.activeElement.innerText") == text:
                return
            ActionChains(browser.driver).send_keys(Keys.TAB).perform()
        pytest.fail(f"Tab does not reach {text!r}")

    job = store.queue("keyboard").add(id="j")
    job.cancel()
    browser.open(server.url + link("job", queue="keyboard", id="j"))
    tab_to("Retry…")
    ActionChains(browser.driver).send_keys(Keys.ENTER).perform()
    browser.sees("will go back into the queue “keyboard”", "dialog")
    job.refresh()
    assert job.status == "cancelled"
    ActionChains(browser.driver).send_keys("the server is back", Keys.ENTER).perform()
    browser.sees("retried the job the server is back", ".timeline")
    assert "waiting" in browser.text(".facts")


@pytest.mark.slow
def test_an_answer_grows_on_an_open_page_and_a_person_takes_over_when_it_is_cut_off(browser, server, store):
    chat = store.conversation("growing")
    chat.append({"role": "user", "content": "When?"}, id="q", pending=True)
    browser.open(server.url + link("conversation", name="growing"))
    with pytest.raises(ZeroDivisionError), chat.answer("q") as answer:  # noqa: PT012
        answer.write("On ")
        browser.sees("On", ".growing")
        answer.write("Tues")
        browser.sees("On Tues", ".growing")
        raise ZeroDivisionError
    browser.sees("cut off", ".chat")
    browser.click("Answer…")
    browser.find("dialog textarea").send_keys("On Tuesday.\nSorry!")
    browser.click("Send answer", "dialog")
    browser.sees("On Tuesday.\nSorry!", ".chat")
    assert (chat.latest(1)[0].content["content"], chat.pending()) == ("On Tuesday.\nSorry!", [])


def run_markup(store):
    """Leave a failed workflow, a dead job and a job that asks, with markup in all that they store."""

    def fail():
        raise ValueError(MARKUP)

    def work(job):
        if job.data == "child":
            return MARKUP
        job.join(f"join {MARKUP}", [job.start(f"start {MARKUP}", queue, "child")])
        if job.id == MARKUP:
            job.receive(MARKUP, question={"question": MARKUP, MARKUP: [MARKUP]})
        return job.step(MARKUP, fail)

    queue = store.queue(IN_MARKUP, retries=0)
    for id in (MARKUP, f"dead {MARKUP}"):
        queue.add({MARKUP: MARKUP}, id=id, owner=MARKUP)
    queue.add(id=f"schedule {MARKUP}", cron="@yearly")
    queue.work(work, until_empty=True)
    with (
        pytest.raises(ValueError, match="script"),
        store.workflow(f"failed {MARKUP}", owner=MARKUP).claim() as run,
    ):
        run.step(MARKUP, fail)


def store_markup(store, url):
    """Store markup in every name and value that a page shows. Return the addresses of these pages."""
    name, data = MARKUP, {MARKUP: MARKUP}
    store.put(f"markup/{name}", name.encode())
    with store.workflow(name).claim() as run:
        run.step(name, lambda: data)
        run.checkpoint({}, tag="first")
        run.checkpoint(data, data, tag=name, events=[{"type": name, "data": data, "correlation_id": name}])
    store.queue("markup").add(data, id=name, group=name, labels={"label": name})
    store.agent(name, states={name: {name: name}}, owner=name).send(name, data, by=name, why=name)
    store.conversation(name, owner=name, title=name).append({"role": name, "content": name, **data}, by=name)
    memory = store.memory(name).add(name, because=name, metadata=data)
    with store.session() as session:
        session.log_in(name)
        session[name] = name
    with store.file(name, "w", owner=name) as file:
        file.write(name)
    threads.store(url, name, name)
    run_markup(store)
    return [
        link("key", key=f"markup/{name}"),
        link("workflow", name=name),
        link("conversation", name=name),
        link("keys", prefix=f"markup/{name}"),
        link("workflows", prefix=name),
        link("workflow/checkpoint", name=name),
        link("workflow/compare", name=name, old="first"),
        link("workflow/step", name=name, step=name),
        link("jobs", queue="markup"),
        link("job", queue="markup", id=name),
        link("search", text=f"label={name}"),
        link("jobs", queue="markup", labels=f"label={name}"),
        link("agents", owner=name),
        link("agent", name=name),
        link("conversations", owner=name),
        link("memories", prefix=name),
        link("memory", owner=name),
        link("remembered", owner=name, id=memory.id),
        link("sessions", owner=name),
        link("session", handle=session.handle),
        link("do/job/cancel", queue="markup", id=name),
        link("home"),
        link("queues"),
        link("jobs", queue=IN_MARKUP),
        link("job", queue=IN_MARKUP, id=name),
        link("job", queue=IN_MARKUP, id=f"dead {name}"),
        link("do/job/answer", queue=IN_MARKUP, id=name, wait=name, yes="true"),
        link("workflows", order="failed"),
        link("workflow", name=f"failed {name}"),
        link("threads"),
        link("thread", id=name),
        link("files"),
        link("file", name=name),
        link("person", owner=name),
        link("do/person/forget", owner=name),
        link("key", key=f"missing/{name}"),
    ]


@pytest.fixture(scope="module")
def markup(cluster, server):
    with raftstate.connect(cluster.url, timeout=60) as store:
        paths = store_markup(store, cluster.url)
    assert server.post("queue/pause", queue=IN_MARKUP).status == 200  # Home reads again after an action
    server.home()
    return paths


@pytest.mark.parametrize(
    "part", [slice(3), pytest.param(slice(3, None), marks=pytest.mark.slow)], ids=["some", "all"]
)
def test_markup_and_scripts_are_shown_as_text(browser, server, markup, part):
    for path in markup[part]:
        browser.open(server.url + path)
        assert "<img src=x id=hit>" in browser.js("document.querySelector('main').textContent"), path
        # An element with this id would be window.hit, too.
        assert browser.js("[window.hit ?? null, document.scripts.length]") == [None, 1], path
    assert [each for each in browser.complaints() if "missing/" not in each] == []


@pytest.mark.slow
def test_changes_of_keys_appear_as_text_and_leave_what_was_typed(browser, server, store):
    browser.open(server.url + link("keys", prefix="live/"))
    browser.find("input[name=prefix]").send_keys("half")
    browser.until(
        lambda: store.put("live/a", MARKUP.encode()) and MARKUP in browser.text("#changes"), "no change"
    )
    browser.sees("version", "#tree")
    store.delete("live/a")
    browser.sees("deleted", "#changes")
    assert browser.js("[window.hit ?? null, document.activeElement.value]") == [None, "live/half"]


@pytest.mark.slow
def test_a_value_is_shown_as_json_text_or_bytes(browser, server):
    browser.open(server.url + link("key", key="config/limits"))
    for form, text in (
        ("Text", '{"orders_per_minute": 400'),
        ("Bytes", "7b 22 6f"),
        ("JSON", '{\n  "orders'),
    ):
        assert text not in browser.text("#value") or form == "JSON"
        browser.click(form)
        browser.sees(text, "#value")
    browser.click("Version 1")
    browser.sees('"orders_per_minute": 100', "#value")


@pytest.mark.slow
def test_the_colours_follow_the_system_until_somebody_chooses(browser, server):
    def is_dark():
        return int(browser.js("getComputedStyle(document.body).backgroundColor.match(/\\d+/)[0]")) < 128

    browser.open(server.url)
    assert not is_dark()
    browser.look(dark=True)
    assert is_dark()
    browser.find("#theme").click()
    browser.open(server.url + "/keys")
    assert not is_dark()
    browser.js("localStorage.clear()")


@pytest.mark.slow
def test_a_refused_step_leaves_the_dialog_open_with_what_was_typed(browser, server, store):
    browser.open(server.url + link("workflow", name="invoices/march"))
    browser.click("Fork…")
    browser.find("dialog [name=new_name]").send_keys("reports/weekly", Keys.ENTER)
    browser.sees("a workflow 'reports/weekly' already", "dialog")
    browser.find("dialog [name=new_name]").send_keys(" 2", Keys.ENTER)
    browser.sees("reports/weekly 2", "h1")
    assert store.workflow("reports/weekly 2").restore().state["stage"] == "reminding"


@pytest.mark.slow
def test_a_person_approves_what_an_agent_asks(browser, server, store):
    agent = store.agent("asking", states=shop.STATES)
    agent.send("invoice")
    browser.open(server.url + link("agent", name="asking"))
    agent.send("unsure")
    browser.click("Send “approve”…")
    browser.sees("go from “asks a human” to “checking”", "dialog")
    browser.find("dialog textarea").send_keys('{"refund": 30}')
    browser.click("Send event", "dialog")
    browser.sees("asks a human → checking", ".timeline")
    assert agent.data() == {"refund": 30}
    browser.until(lambda: browser.js("document.querySelector('.drawing img').naturalWidth"), "no drawing")


@pytest.mark.slow
def test_a_person_cancels_a_job_restores_a_checkpoint_and_ends_a_session(browser, server, store):
    store.queue("desk").add(id="j")
    for state in (1, 2):
        store.workflow("desk").checkpoint(state, tag=f"tag {state}")
    with store.session() as session:
        session.log_in("desk")
    for path, label, will, then in [
        (link("job", queue="desk", id="j"), "Cancel job", "run its handlers", "cancelled the job"),
        (link("workflow/checkpoint", name="desk", id="tag 1"), "Restore", "in place of #2", "restored"),
        (link("session", handle=session.handle), "End session", "will be logged out", "Web sessions\nOwner"),
    ]:
        browser.open(server.url + path)
        browser.click(f"{label}…")
        browser.sees(will, "dialog")
        browser.click(label, "dialog")
        browser.sees(then, "main")
    assert (store.queue("desk").job("j").status, store.workflow("desk").restore().state) == ("cancelled", 1)
    assert list(store.sessions(owner="desk")) == []


@pytest.mark.slow
def test_a_form_needs_the_token_of_its_page_and_a_page_runs_no_inline_script(browser, server, store):
    store.queue("forms").add(id="j")
    browser.open(server.url + link("do/job/cancel", queue="forms", id="j"))
    script = "Object.assign(document.createElement('script'), {text: 'window.hit = 1'})"
    assert browser.js(f"document.body.append({script}) ?? window.hit ?? null") is None
    assert any("Content Security Policy" in each for each in browser.complaints())
    browser.js("document.querySelector('.question [name=page_token]').remove()")
    browser.click("Cancel job")
    browser.sees("lacks the token of its page")
    assert store.queue("forms").job("j").status == "waiting"


@pytest.mark.slow
def test_an_open_page_says_that_its_thing_is_gone_and_shows_it_when_it_is_back(browser, server, store):
    store.workflow("fleeting").checkpoint(1, tag="old")
    browser.open(server.url + link("workflow", name="fleeting"))
    store.workflow("fleeting").delete()
    browser.sees("there is no workflow 'fleeting'", "#stale")
    store.workflow("fleeting").checkpoint(1, tag="new")
    browser.sees("#1 new", ".timeline")
    assert browser.js("document.querySelector('#stale').hidden")


@pytest.mark.slow
def test_the_example_chat_misses_and_doubles_nothing_over_a_restart_of_the_server(browser, cluster, store):
    chat, options = store.conversation("restart"), ("--app", EXAMPLES, "--port", free_ports(1)[0])
    chat.append({"role": "user", "content": "Why?"}, id="q", pending=True)
    with chat.answer("q") as answer:
        with serving(cluster.url, *options) as server:
            browser.open(server.link)
            browser.open(server.url + "/app/chat.html?name=restart")
            answer.write("one ")
            browser.sees("one", "#growing")
        answer.write("two")
        with serving(cluster.url, *options):
            browser.sees("two", "#growing")
    assert browser.js("[...document.querySelectorAll('p')].map((p) => p.textContent)") == ["Why?", "one two"]


@pytest.mark.slow
def test_the_example_chat_misses_and_doubles_nothing_over_a_reload(browser, server, store):
    assert len((EXAMPLES / "chat.html").read_text().splitlines()) <= 60
    chat = store.conversation("browser")
    browser.open(server.url + "/app/chat.html")
    browser.find("input").send_keys(MARKUP, Keys.ENTER)
    browser.sees(MARKUP, "#messages")
    with chat.answer(chat.pending()[0].id) as answer:
        answer.write("one ")
        browser.sees("one", "#growing")
        browser.driver.refresh()
        answer.write("two")
        browser.sees("one two", "#growing")
    browser.sees("one two", "#messages")
    assert browser.js("[...document.querySelectorAll('p')].map((p) => p.textContent)") == [MARKUP, "one two"]
    assert browser.complaints() == []


@pytest.mark.slow
def test_100_000_keys_under_one_prefix_come_in_pages(browser, server, store):
    store.put_many((f"many/{number:06}", b"") for number in range(100_000))
    browser.open(server.url + "/keys")
    assert "many/\tover 100 keys" in browser.text("#tree")
    browser.click("many/")
    browser.sees("000049", "#tree")
    assert browser.js("document.querySelectorAll('.leaf').length") == 50
    browser.click("Next page")
    browser.sees("000099", "#tree")
    browser.find("input[name=prefix]").send_keys("09999", Keys.ENTER)
    browser.sees("099999", "#tree")
    assert browser.js("document.querySelectorAll('.leaf').length") == 10

    def has_skipped():
        store.put_many((f"many/09999{number % 10}", b"") for number in range(100))
        return "too fast to show" in browser.text("#changes")

    browser.until(has_skipped, "the page does not say that it skips changes")


@pytest.mark.slow
def test_a_filter_says_that_it_has_looked_at_only_a_part(browser, server, store):
    large.add_workflows(store, "part/", LOOKS_MAX + 100)
    with store.workflow("part/last").claim():
        browser.open(server.url + link("workflows", prefix="part/", status="running"))
        assert "only a part of the list" in browser.text("main")
        while onward := browser.js("document.querySelector('.partial a')?.href"):
            browser.open(onward)
        assert "part/last" in browser.text("table")


@pytest.mark.slow
def test_open_pages_go_on_when_the_leader_is_killed(browser, tmp_path):
    with LocalCluster(tmp_path, nodes=3, port=0) as cluster:
        leader = cluster.wait_for_leader()
        with serving(cluster.url) as server, raftstate.connect(cluster.url, timeout=TIMEOUT_S) as store:
            browser.open(server.link)
            browser.js("window.same = true")
            browser.sees(f"{leader} leads, with 3 of 3 voters")
            browser.sees(" ms", "#lag .figure")
            cluster.kill(leader)
            browser.sees(f"now without {leader}", "#lag")
            browser.sees(f"{leader}\tunreachable", "#nodes")
            browser.sees("raftstate member replace", ".verdict")
            browser.sees("leader", "#nodes")
            cluster.restart(leader)
            browser.sees("All is well")
            assert browser.js("window.same")

            chat = store.conversation("c")
            chat.append("before")
            browser.open(server.url + link("conversation", name="c"))
            browser.sees("Live", "footer")
            cluster.kill(dead := cluster.wait_for_leader())
            chat.append("after")
            browser.sees("after", ".chat")

            for node in cluster.nodes:
                if node.name != dead:
                    cluster.kill(node.name)
            browser.sees("This page is not up to date")
            browser.open(server.url)
            browser.sees("The store does not serve from here")
        browser.sees("the server does not answer")


@pytest.mark.slow
def test_a_user_logs_in_and_sees_only_what_the_token_may_read(browser, tmp_path):
    with LocalCluster(tmp_path, nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        shop.fill(cluster.url)
        with raftstate.connect(cluster.url) as store:
            store.put("jobs/1", b"queued")
        token = close(cluster, reader=["r jobs/"])["reader"]
        with serving(cluster.url, "--login") as server:
            browser.open(server.url + "/keys")
            browser.find("[name=token]").send_keys(token, Keys.ENTER)
            browser.sees("jobs/", "#tree")
            assert browser.js("document.cookie") == ""
            cookie = browser.driver.get_cookie(f"raftstate_ui_{server.url.rpartition(':')[2]}")
            assert (cookie["httpOnly"], cookie["sameSite"]) == (True, "Strict")
            seen, to_visit = set(), {"/"}
            while to_visit:
                seen.add(path := to_visit.pop())
                browser.open(server.url + path)
                html = browser.js("document.documentElement.outerHTML")
                assert [
                    name for name in ("config", "stock", "mail", "invoices", "alice", "x07") if name in html
                ] == []
                links = browser.js("[...document.links].map((each) => each.pathname + each.search)")
                to_visit |= {each for each in links if not each.startswith("/api/")} - seen
            assert {each.partition("?")[0] for each in seen} == {"/", "/keys", "/key"}
            browser.click("Log out")
            browser.sees("Log in", "h1")


DRAWN = """(() => {
  const walker = document.createTreeWalker(document.querySelector(arguments[0]), NodeFilter.SHOW_TEXT);
  const found = [];
  while (walker.nextNode()) {
    const node = walker.currentNode, at = node.data.indexOf("6543");
    if (at < 0 || !node.parentElement.checkVisibility()) continue;
    const box = (offset) => {
      const range = document.createRange();
      range.setStart(node, at + offset);
      range.setEnd(node, at + offset + 1);
      return range.getBoundingClientRect();
    };
    found.push(box(0).top < box(3).top || box(0).left < box(3).left);
  }
  return found;
})()"""
"""For each place that shows the digits 6543, whether the browser draws them in that order."""


def test_a_question_is_drawn_in_the_order_in_which_the_job_reads_it(browser, tmp_path):
    account, url = "DE12 \u202e6543\u202c", f"sqlite:///{tmp_path}/state.db"
    questions = {
        "tool": {"question": "Allow pay?", "tool": "pay", "arguments": {"account": account}},
        "own": {"question": "Pay?", "account": account},
        account: f"Pay to {account}?",
    }

    @raftstate.job
    def pay(job: raftstate.JobContext) -> bool:
        return job.receive(raftstate.Topic("ok", bool), question=questions[job.id])

    with raftstate.connect(url, timeout=TIMEOUT_S) as store, serving(url, "--timeout", TIMEOUT_S) as server:
        jobs = [store.queue(pay).add(id=id) for id in questions]
        store.work(pay, until_empty=True)
        browser.open(server.link)
        browser.open(server.url + link("search", text=account))
        assert browser.find("input[name=text]").get_property("value") == account  # a form sends it back
        for page in ("/", link("jobs", queue="pay"), *(link("job", queue="pay", id=id) for id in questions)):
            browser.open(server.url + page)
            browser.sees("6543")
            assert set(browser.js(DRAWN, "body")) == {True}, page
        for id in questions:
            browser.open(server.url + link("job", queue="pay", id=id))
            browser.click("Yes…")
            browser.sees("will get yes", "dialog")
            assert set(browser.js(DRAWN, "dialog")) == {True}, id
            browser.click("Answer yes", "dialog")
            # The form leads to a new page, which would replace one that we opened before it came.
            browser.until(lambda: not browser.js("document.querySelector('dialog[open]')"), "it stays open")
            assert not store.queue(pay).job(id).waiting_for
        store.work(pay, until_empty=True)
        assert [job.result(0) for job in jobs] == [True] * 3


def test_home_has_a_space_between_its_first_sentences(browser, server):
    browser.open(server.url)
    browser.sees("as the only voter. The store holds")
